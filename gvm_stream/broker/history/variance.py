"""Puts the allocator's prediction and the learner's measurements of the gradient's variance into one unit."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import fmean

import msgspec
import numpy as np

from gvm_stream.allocator.arrays import Floats
from gvm_stream.allocator.monitoring.sampling import VarianceMeter
from gvm_stream.wire.messages import MeasuredVariance, RelativeVariance

RECENT = 10
"""Number of measurements that are pooled for the current value, since a single one is noisy."""


class VarianceHistory(msgspec.Struct):
    """The batches since the target was last changed."""

    target: float | None = None
    predicted: list[float] = []
    measured: list[MeasuredVariance] = []
    chosen: list[float] = []
    """The targets of the batches, if the allocator has chosen them."""

    def add(self, meter: VarianceMeter, measured: MeasuredVariance | None) -> RelativeVariance | None:
        """Count a batch, and return the current variance."""
        if meter.chosen != bool(self.chosen) or (meter.target != self.target and not meter.chosen):
            self.predicted, self.measured, self.chosen = [], [], []
        self.target = meter.target
        if self.target is None:
            return None
        self.chosen += [self.target] * meter.chosen
        self.predicted += [] if meter.relative is None else [meter.relative]
        self.measured += [measured] if measured else []
        return pooled(self.target, meter.relative, self.measured[-RECENT:], chosen=meter.chosen)

    def overall(self) -> RelativeVariance | None:
        predicted = sum(self.predicted) / len(self.predicted) if self.predicted else None
        target = fmean(self.chosen) if self.chosen else self.target
        return pooled(target, predicted, self.measured, chosen=bool(self.chosen)) if target else None


def pooled(
    target: float, predicted: float | None, measured: Sequence[MeasuredVariance], *, chosen: bool = False
) -> RelativeVariance:
    """A `chosen` target allows for the variance between prompts already."""
    target = float(f"{target:.2g}") if chosen else target
    if not sum(one.uniform for one in measured) > 0:
        return RelativeVariance(target=target, predicted=predicted)
    sampling, uniform, between = np.array([(one.sampling, one.uniform, one.between_prompts) for one in measured]).T
    ratio, margin = _ratio(sampling, uniform, target)
    excess, of_excess = _ratio(between - sampling, uniform, target)
    return RelativeVariance(
        target=target,
        predicted=predicted,
        measured=max(ratio, 0.0),
        margin=margin,
        between_prompts=max(ratio + excess, 0.0),
        mostly_between=not chosen and of_excess is not None and excess > of_excess / 2,
    )


def _ratio(above: Floats, below: Floats, target: float) -> tuple[float, float | None]:
    """Return a ratio of sums, and half its 95 % interval by the delta method.

    The terms are heavy-tailed. One that dominates the sums sets the ratio, so its residual is nearly 0, and the plain
    interval is narrowest where it should be widest. The variance therefore counts one further residual: the largest
    excess of a term over its mean. A term of the denominator counts as if its ratio had been twice the `target`.
    """
    ratio, count = float(above.sum() / below.sum()), len(above)
    if count < 3:
        return ratio, None
    quantile = 1.96 + 2.4 / (count - 2)  # Student's t within 2 %
    largest = max(terms.max() - terms.mean() for terms in (above, 2 * target * below))
    error = np.hypot((above - ratio * below).std(ddof=1) * count**0.5, largest)
    return ratio, quantile * float(error / below.sum())
