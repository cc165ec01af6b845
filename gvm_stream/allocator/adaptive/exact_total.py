"""Fits the planned groups of a batch to a trainer that samples an exact number of rollouts.

Sizes change before any rollout is sampled, and a group's weight does not depend on its size. So no bias results.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import ceil

import numpy as np
from msgspec.structs import replace

from gvm_stream.allocator.arrays import Floats
from gvm_stream.allocator.open_group import PlannedGroup


def resized(group: PlannedGroup, size: int) -> PlannedGroup:
    """Return the plan of a group that has exactly this size."""
    assert group.target_rule
    rule = replace(group.target_rule, min_rollouts=size, max_rollouts=size, rounds=False)
    return group._replace(rollouts=size, target_rule=rule)


def affordable(
    groups: Sequence[PlannedGroup], total: int, unit: int, largest: int, rng: np.random.Generator
) -> list[PlannedGroup]:
    """Return the groups, less random ones while even their smallest sizes add up to more than `total`. Enough are left
    to reach it with the `largest` size."""
    order = rng.permutation(len(groups))
    kept = np.searchsorted(_bounds(groups, unit)[0, order].cumsum(), total // unit, side="right")
    return [groups[index] for index in sorted(order[: max(kept, ceil(total / largest))])]


def with_total(
    groups: Sequence[PlannedGroup], total: int, unit: int, limits: tuple[int, int], rng: np.random.Generator
) -> list[PlannedGroup]:
    """Return the groups with sizes that are multiples of `unit`, and add up to `total`. Random groups grow or shrink,
    large ones more often. Each stays within the bounds of its rule if that is possible, or else within `limits`."""
    own = _bounds(groups, unit)
    sizes = np.floor(np.array([group.rollouts for group in groups]) / unit + rng.random(len(groups))).clip(*own)
    for low, high in (own, np.floor_divide(limits, unit), (1, total)):
        while missing := int(total // unit - sizes.sum()):
            if not len(free := np.flatnonzero(sizes < high if missing > 0 else sizes > low)):
                break
            odds = sizes[free] / sizes[free].sum()
            sizes[rng.choice(free, min(abs(missing), len(free)), replace=False, p=odds)] += np.sign(missing)
    return [resized(group, unit * int(size)) for group, size in zip(groups, sizes, strict=True)]


def _bounds(groups: Sequence[PlannedGroup], unit: int) -> Floats:
    """Return the smallest and the largest size [2, B] of the groups, in units."""
    rules = (rule for group in groups if (rule := group.target_rule))
    return np.array([(ceil(rule.min_rollouts / unit), ceil(rule.max_rollouts / unit)) for rule in rules], float).T
