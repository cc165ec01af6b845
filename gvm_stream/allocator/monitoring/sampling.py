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
    """True if no target is given. `target` is then the mean forecast of the batches, weighted like the variances."""
    allowed: float = 0.0
    """Sum of the variances that the targets allow."""
    newest: tuple[float, float] = (0.0, 0.0)
    """The terms of the newest batch in `variance` and `uniform`, before calibration."""

    def observe(
        self, target: float | None, groups: Sequence[GroupVariance], *, chosen: bool = False, calibration: float = 1.0
    ) -> None:
        same = chosen == self.chosen and (chosen or target == self.target)
        keep, uniform = math.exp(-len(groups) / MEMORY) * same, sum(sum(group.uniform) for group in groups)
        self.newest = sum(group.variance for group in groups), uniform
        self.variance = keep * self.variance + calibration * self.newest[0]
        self.uniform = keep * self.uniform + uniform
        self.allowed, self.chosen = keep * self.allowed + (target or 0.0) * uniform, chosen
        self.target = self.allowed / self.uniform if chosen and self.uniform else target

    @property
    def relative(self) -> float | None:
        return max(self.variance, 0.0) / self.uniform if self.uniform else None
