"""Division of a batch into mini-batches, which get one optimiser step each, and of a mini-batch into parts."""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from gvm_stream.learner.batch_plan import BatchPlan
from gvm_stream.learner.forward_backward import Part
from gvm_stream.learner.variance import random_parts
from gvm_stream.sample import Sample, SampleGroup


@dataclass(frozen=True, eq=False)
class MiniBatch:
    """Some whole groups, with loss weights scaled so that the mean gradient of all mini-batches is the batch's."""

    groups: list[SampleGroup]
    rows: list[Sample]


def deal(groups: Sequence[SampleGroup], plan: BatchPlan, max_count: int, seed: int) -> list[MiniBatch]:
    """Return up to `max_count` mini-batches, drawn at random. Each has about the same number of groups to train on, and
    of groups without signal. There are fewer mini-batches if there are fewer groups to train on, and none for a batch
    without rows."""
    kept = [group for group in groups if group.id in plan.shares]
    trained = {row.group_id for row in plan.rows}
    count = min(max_count, len(trained))
    if count > 1:
        random.Random(seed).shuffle(kept)
        kept.sort(key=lambda group: group.id not in trained)
    mini_batches = []
    for k in range(count):
        members = kept[k::count]
        chosen = {group.id for group in members}
        rows = [row for row in plan.rows if row.group_id in chosen]
        if count > 1:
            rows = [replace(row, loss_weight=count * row.loss_weight) for row in rows]
        mini_batches.append(MiniBatch(members, rows))
    return mini_batches


def parts_of(mini_batch: MiniBatch, plan: BatchPlan, *, divided: bool, seed: int) -> list[Part]:
    """Return the mini-batch as one part, or divided at random into many parts of whole groups."""
    groups = mini_batch.groups
    dealt = random_parts([group.shadow for group in groups], seed=seed) if divided else [list(range(len(groups)))]
    total = sum(plan.shares[group.id] for group in groups)
    parts = []
    for members in dealt:
        part = {groups[i].id: groups[i] for i in members}
        parts.append(
            Part(
                rows=[row for row in mini_batch.rows if row.group_id in part],
                share=sum(plan.shares[group] for group in part) / total,
                tokens=sum(r.response_ids.size for g in part.values() for r in g.rollouts),
                shadow=any(g.shadow for g in part.values()),
            )
        )
    return parts
