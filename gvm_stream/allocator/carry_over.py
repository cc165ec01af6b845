"""Completes the next batch with finished groups of later ones, and carries its late groups over to those.

Every batch keeps its number of groups, and every group is trained on once, whole, and within `max_lag`. So the length
of a response changes when it is trained on, but not whether, nor with which coefficient.

The first batches after a start have shorter responses, and a batch may have two groups of one prompt. If a run ends
early, its late groups are never trained on. A rollout is logged under the batch that held its group when it ended.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from itertools import islice

from gvm_stream.allocator.open_group import OpenBatch, OpenGroup


def carry_over(batches: Sequence[OpenBatch], groups: Mapping[int, OpenGroup]) -> bool:
    """Move groups between the uncommitted `batches` so that the first is complete. Return False, and move none, if too
    few are finished or a group would miss its deadline."""
    first = batches[0]
    if sum(len(batch.groups) - batch.open for batch in batches) < len(first.groups):
        return False
    if any(_deadline(groups[number]) <= first.number and not groups[number].over for number in first.groups):
        return False
    urgent = sorted((groups[number] for batch in batches for number in batch.groups), key=_deadline)
    taken = dict.fromkeys(islice((group for group in urgent if group.over), len(first.groups)))
    order = [*taken, *(group for group in urgent if group not in taken)]
    places = list(zip(order, (batch for batch in batches for _ in batch.groups), strict=True))
    if any(_deadline(group) < batch.number for group, batch in places):
        return False
    for batch in batches:
        batch.groups, batch.open = [], 0
    for group, batch in places:
        group.move_to(batch.number)
        batch.groups.append(group.number)
        batch.open += not group.over
    return True


def _deadline(group: OpenGroup) -> float:
    return group.deadline if group.rollout_ids else math.inf
