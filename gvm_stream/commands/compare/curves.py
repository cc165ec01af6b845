"""Held-out accuracy over tokens or time, and what it costs to reach an accuracy.

Evaluations are noisy, and the first one above a target would be too early. So a curve is made monotone by least squares
before anything is read off.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import pairwise
from typing import NamedTuple, TypeVar

import numpy as np

from gvm_stream.commands.compare.intervals import MeanInterval, RatioInterval, difference_interval, ratio_interval

Seed = TypeVar("Seed")


class LearningCurve(NamedTuple):
    """The evaluations of one run."""

    cost: Sequence[float]
    """Tokens or seconds until each evaluation."""
    accuracy: Sequence[float]
    samples: Sequence[float]

    def monotone(self) -> list[float]:
        """Return the rising curve nearest to the accuracies, weighted by their samples (isotonic regression)."""
        from scipy.optimize import isotonic_regression

        return [float(value) for value in isotonic_regression(self.accuracy, weights=self.samples).x]

    def cost_to(self, accuracy: float) -> float | None:
        """Return the cost at which the run reaches an accuracy: 0 if it began there, None if it never does."""
        rising = self.monotone()
        if rising[0] >= accuracy:
            return 0.0
        for (x, low), (y, high) in pairwise(zip(self.cost, rising, strict=True)):
            if high >= accuracy:
                return x + (y - x) * (accuracy - low) / (high - low)
        return None

    def accuracy_at(self, cost: float) -> float:
        return float(np.interp(cost, self.cost, self.monotone()))


def lead_at(baseline: Mapping[Seed, LearningCurve], other: Mapping[Seed, LearningCurve], cost: float) -> MeanInterval:
    """Return the accuracy of `other` minus that of the baseline at a cost, paired if both have the same seeds."""
    paired = baseline.keys() == other.keys()
    own = [other[seed].accuracy_at(cost) for seed in (baseline if paired else other)]
    return difference_interval(own, [curve.accuracy_at(cost) for curve in baseline.values()], paired=paired)


def cost_ratio(
    baseline: Mapping[Seed, LearningCurve], other: Mapping[Seed, LearningCurve], accuracy: float
) -> RatioInterval | None:
    """Return how many times the cost of `other` the baseline needs to reach an accuracy. Runs are paired if both have
    the same seeds. A run of the baseline that ends before counts with all that it took, so the ratio is then a lower
    bound. Return None if a run of `other` never gets there, or if any run began there."""
    paired = baseline.keys() == other.keys()
    above = [curve.cost[-1] if (cost := curve.cost_to(accuracy)) is None else cost for curve in baseline.values()]
    below = [other[seed].cost_to(accuracy) or 0.0 for seed in (baseline if paired else other)]
    return ratio_interval(above, below, paired=paired) if min(*above, *below) > 0 else None
