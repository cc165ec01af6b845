"""Puts the allocator's prediction and the learner's measurements of the gradient's variance into one unit."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec
import numpy as np

from gvm_stream.allocator.monitoring.sampling import VarianceMeter
from gvm_stream.wire.messages import MeasuredVariance, RelativeVariance

RECENT = 10
"""Number of measurements that are pooled for the current value, since a single one is noisy."""


class VarianceHistory(msgspec.Struct):
    """The batches since the target was last changed."""

    target: float | None = None
    predicted: list[float] = []
    measured: list[MeasuredVariance] = []

    def add(self, meter: VarianceMeter, measured: MeasuredVariance | None) -> RelativeVariance | None:
        """Count a batch, and return the current variance."""
        if meter.target != self.target:
            self.target, self.predicted, self.measured = meter.target, [], []
        if self.target is None:
            return None
        self.predicted += [] if meter.relative is None else [meter.relative]
        self.measured += [measured] if measured else []
        return pooled(self.target, meter.relative, self.measured[-RECENT:])

    def overall(self) -> RelativeVariance | None:
        predicted = sum(self.predicted) / len(self.predicted) if self.predicted else None
        return pooled(self.target, predicted, self.measured) if self.target else None


def pooled(target: float, predicted: float | None, measured: Sequence[MeasuredVariance]) -> RelativeVariance:
    """Return ratios of sums, with the interval of the delta method."""
    if not sum(one.uniform for one in measured) > 0:
        return RelativeVariance(target=target, predicted=predicted)
    sampling, uniform, between = np.array([(one.sampling, one.uniform, one.between_prompts) for one in measured]).T
    ratio, count = float(sampling.sum() / uniform.sum()), len(measured)
    residuals = (sampling - ratio * uniform) / uniform.mean()
    return RelativeVariance(
        target=target,
        predicted=predicted,
        measured=max(ratio, 0.0),
        margin=_student(count - 1) * float(residuals.std(ddof=1) / count**0.5) if count > 2 else None,
        between_prompts=max(float(between.sum() / uniform.sum()), 0.0),
    )


def _student(freedom: int) -> float:
    """Return the 97.5 % quantile of Student's t, within 2 % from two degrees of freedom on."""
    return 1.96 + 2.4 / (freedom - 1)
