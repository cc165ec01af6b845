"""Pools the learner's measurements of the gradient's variance, and calibrates the allocator's prediction by them."""

from __future__ import annotations

import math
from collections.abc import Sequence
from statistics import fmean
from typing import TypeVar

import msgspec
import numpy as np
from msgspec.structs import replace

from gvm_stream.allocator.arrays import Floats
from gvm_stream.allocator.monitoring.same_cost import UniformGroups
from gvm_stream.allocator.monitoring.sampling import VarianceMeter
from gvm_stream.stream.protocol.messages import MeasuredVariance, RelativeVariance, SameCostVariance, VarianceFigures

RECENT_GROUPS, RECENT_BATCHES = 512, 256
"""The current value pools the fewest batches that have so many measured groups, but no more than so many batches."""
MIN_MEASUREMENTS = 3
PRIOR_ERROR = 1.0
"""Standard deviation of the logarithm of the real variance over its prediction, before any measurement."""
WIDEST_MARGIN = 0.5
"""Half an interval, relative to its figure, beyond which the figure is not shown."""

Figures = TypeVar("Figures", bound=VarianceFigures)


class SameCostHistory(msgspec.Struct):
    """The batches of a `VarianceHistory`, with the variance of uniform groups at the same cost as their unit."""

    uniform: float = 0.0
    """Variance of these uniform groups in the unit of the target, discounted like the sums of `VarianceMeter`."""
    rollouts: list[float] = []
    """Their size, discounted in the same way."""
    predicted: list[float] = []
    measured: list[MeasuredVariance] = []

    def add(
        self, meter: VarianceMeter, groups: UniformGroups | None, measured: MeasuredVariance | None
    ) -> SameCostVariance | None:
        """Count a batch, and return the current variance."""
        rollouts, of_target = self.rollouts[-1] if self.rollouts else 0.0, meter.newest[1]
        if groups and groups.variance > 0 and 0 < of_target < math.inf:
            share = of_target / meter.uniform if self.uniform else 1.0
            self.uniform += share * (groups.variance / of_target - self.uniform)
            rollouts += share * (groups.rollouts - rollouts)
        if not self.uniform or meter.relative is None:
            return None
        self.rollouts.append(rollouts)
        self.predicted.append(meter.relative / self.uniform)
        if measured:
            self.measured.append(replace(measured, uniform=measured.uniform * self.uniform))
        return _at_same_cost(rollouts, self.predicted[-1], self.measured[-_recent(self.measured) :])

    def overall(self) -> SameCostVariance | None:
        return _at_same_cost(fmean(self.rollouts), fmean(self.predicted), self.measured) if self.predicted else None


class VarianceHistory(msgspec.Struct):
    """The batches since the target was last changed."""

    target: float | None = None
    predicted: list[float] = []
    measured: list[MeasuredVariance] = []
    chosen: list[float] = []
    """The forecasts of the batches, if no target is given."""
    compared: list[tuple[MeasuredVariance, tuple[float, float]]] = []
    """Recent measurements under any target, each with the allocator's `VarianceMeter.newest`."""
    same_cost: SameCostHistory = msgspec.field(default_factory=SameCostHistory)

    def add(
        self, meter: VarianceMeter, measured: MeasuredVariance | None, uniform: UniformGroups | None = None
    ) -> RelativeVariance | None:
        """Count a batch, which has cost as much as the groups `uniform`, and return the current variance."""
        if meter.chosen != bool(self.chosen) or (meter.target != self.target and not meter.chosen):
            self.predicted, self.measured, self.chosen = [], [], []
            self.same_cost = SameCostHistory()
        self.target = meter.target
        if self.target is None:
            return None
        if meter.chosen:
            self.chosen.append(self.target)
        if meter.relative is not None:
            self.predicted.append(meter.relative)
        if measured and measured.predicted:
            if not self.compared:
                self.measured = []  # those of earlier releases have another unit
            self.compared.append((measured, meter.newest))
            self.compared = self.compared[-_recent([one for one, _ in self.compared]) :]
        if measured:
            self.measured.append(measured)
        found = pooled(self.target, meter.relative, self.measured[-_recent(self.measured) :], chosen=meter.chosen)
        return replace(found, same_cost=self.same_cost.add(meter, uniform, measured))

    def overall(self) -> RelativeVariance | None:
        predicted = fmean(self.predicted) if self.predicted else None
        target = fmean(self.chosen) if self.chosen else self.target
        if not target:
            return None
        found = pooled(target, predicted, self.measured, chosen=bool(self.chosen))
        return replace(found, same_cost=self.same_cost.overall())

    def calibration(self) -> float:
        """Return the real variance over the allocator's prediction in the recent batches. It is shrunk towards 1 by its
        standard error, and rounded, so that a replay on another machine makes the same plans."""
        measured = [one for one, _ in self.compared]
        if sum(one.groups > 0 for one in measured) < MIN_MEASUREMENTS:
            return 1.0
        columns = _columns(measured)
        predicted, predicted_uniform = np.array([np.multiply(one.weight, sums) for one, sums in self.compared]).T
        ratio, error = _ratio(*columns, predicted_uniform, predicted)
        if not ratio > 0:
            return 1.0
        error = max(error, ratio / _effective_count(columns[1]))
        return round(math.exp(math.log(ratio) / (1 + (error / ratio / PRIOR_ERROR) ** 2)), 3)


def pooled(
    target: float, predicted: float | None, measured: Sequence[MeasuredVariance], *, chosen: bool = False
) -> RelativeVariance:
    """Return the variance of some batches. A `chosen` target is only a forecast, and allows for the variance between
    prompts already."""
    found = RelativeVariance(
        target=None if chosen else target, predicted=predicted, forecast=target if chosen else None
    )
    if not measured:
        return found
    sampling, uniform, *controls = _columns(measured)
    ratio, error = _ratio(sampling, uniform, *controls)
    if math.isnan(ratio):
        return found
    found = replace(found, measured=max(ratio, 0.0), groups=sum(one.groups for one in measured))
    if np.count_nonzero(abs(sampling) + abs(uniform)) < MIN_MEASUREMENTS:
        return found
    from scipy.special import stdtrit  # slow to import, and most commands never get here

    count = _effective_count(uniform)
    quantile = float(stdtrit(max(count - 1, 2), 0.975))
    of_prompts = np.array([one.weight * one.between_prompts for one in measured])
    between, of_between = _ratio(of_prompts, uniform, *controls)
    excess, of_excess = _ratio(of_prompts - sampling, uniform, *controls)
    return replace(
        found,
        margin=quantile * max(error, target / count),  # a few equal terms do not show that all are equal
        between_prompts=max(between, 0.0),
        between_margin=quantile * of_between,
        mostly_between=not chosen and excess > quantile * of_excess / 2,
    )


def shown_figures(variance: Figures) -> Figures:
    """Return the figures that metrics, report and terminal show: no measurement whose interval says too little."""
    if not _is_telling(variance.measured, variance.margin, variance.reference):
        return replace(variance, measured=None, margin=None, between_prompts=None, between_margin=None)
    if not _is_telling(variance.between_prompts, variance.between_margin, variance.measured or 0.0):
        return replace(variance, between_prompts=None, between_margin=None)
    return variance


def _is_telling(value: float | None, margin: float | None, reference: float) -> bool:
    """Return whether an interval excludes 0, and is narrow for its figure or for what that is compared with."""
    return value is not None and margin is not None and 0 < margin < min(value, WIDEST_MARGIN * max(value, reference))


def _at_same_cost(rollouts: float, predicted: float, measured: Sequence[MeasuredVariance]) -> SameCostVariance:
    found = pooled(predicted, predicted, measured)  # the prediction stands in for a target, as the scale of the margin
    figures = {name: getattr(found, name) for name in VarianceFigures.__struct_fields__}
    return SameCostVariance(rollouts=rollouts, **figures)


def _effective_count(terms: Floats) -> float:
    """Return Kish's effective number of terms. It is small if a few rare gradients make up their sum."""
    return float(1 / np.square(terms / abs(terms).sum()).sum())


def _recent(measured: Sequence[MeasuredVariance]) -> int:
    groups = np.cumsum([one.groups for one in reversed(measured[-RECENT_BATCHES:])])
    return min(int(np.searchsorted(groups, RECENT_GROUPS)) + 1, RECENT_BATCHES)


def _columns(measured: Sequence[MeasuredVariance]) -> list[Floats]:
    """Return the terms of `_ratio` for the measured variance. The control variate multiplies each of the two measured
    sums by its prediction for all groups over that for the measured ones."""
    rows = [(one.sampling, one.uniform, *(one.predicted or (1, 1, 1, 1))) for one in measured]
    sampling, uniform, drawn, drawn_uniform, every, every_uniform = np.array(rows).T * [one.weight for one in measured]
    return [sampling, uniform, every, drawn, drawn_uniform, every_uniform]


def _ratio(first: Floats, *others: Floats) -> tuple[float, float]:
    """Return sum(first) / sum(others[0]) * sum(others[1]) / sum(others[2]) and so on, and its standard error by the
    jackknife over batches. Both are NaN unless the other sums are above 0."""
    terms, powers = np.array(others), np.resize([-1, 1], len(others))
    if not ((sums := terms.sum(1)) > 0).all():
        return math.nan, math.nan
    rest = np.maximum(sums[:, None] - terms, sums[:, None] / len(first))
    without = (first.sum() - first) * np.exp(powers @ np.log(rest))
    return float(first.sum() * np.exp(powers @ np.log(sums))), float(without.std() * math.sqrt(len(first) - 1))
