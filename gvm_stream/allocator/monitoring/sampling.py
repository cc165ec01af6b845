"""Sampling statistics of a batch: group sizes, stop reasons, and the variance against its target."""

from __future__ import annotations

import math
from collections.abc import Sequence

import msgspec

from gvm_stream.allocator.statistics.sampling_variance import GroupVariance

MEMORY = 256
"""Number of groups after which the weight of one in the relative variance has decayed to 1/e."""


class BatchSampling(msgspec.Struct, frozen=True, kw_only=True):
    rollouts: int
    fewest: int
    most: int
    """Numbers of rollouts in all groups, in the smallest and in the largest."""
    stops: dict[str, int]
    """Number of groups by `ClosedGroup.stop`."""

    @property
    def mean(self) -> float:
        return self.rollouts / max(sum(self.stops.values()), 1)


class VarianceMeter(msgspec.Struct):
    """Discounted sums of the variances of groups, and of those that uniform groups would have had. They start over
    with another target."""

    target: float | None = None
    variance: float = 0.0
    uniform: float = 0.0
    chosen: bool = False
    """True if each batch has a target of its own. `target` is then their mean, weighted like the variances."""
    allowed: float = 0.0
    """Sum of the variances that the targets allow."""

    def observe(self, target: float | None, groups: Sequence[GroupVariance], *, chosen: bool = False) -> None:
        same = chosen == self.chosen and (chosen or target == self.target)
        keep, uniform = math.exp(-len(groups) / MEMORY) * same, sum(sum(group.uniform) for group in groups)
        self.variance = keep * self.variance + sum(group.variance for group in groups)
        self.uniform = keep * self.uniform + uniform
        self.allowed, self.chosen = keep * self.allowed + (target or 0.0) * uniform, chosen
        self.target = self.allowed / self.uniform if chosen and self.uniform else target

    @property
    def relative(self) -> float | None:
        return max(self.variance, 0.0) / self.uniform if self.uniform else None
