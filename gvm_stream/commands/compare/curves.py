"""Held-out accuracy over tokens or time, and what it costs to reach an accuracy.

Every figure is that of an evaluation, and nothing is read off between two. Evaluations are noisy, and the first one
above a target would be too early. So the one that counts is found on a curve that least squares have made monotone.
"""

from __future__ import annotations

import statistics
from collections.abc import Mapping, Sequence
from typing import NamedTuple, TypeVar

from gvm_stream.commands.compare.intervals import (
    MeanInterval,
    RatioInterval,
    difference_interval,
    mean_interval,
    ratio_interval,
)

Seed = TypeVar("Seed")

SAME_COST = 0.05
"""Share by which the cost of an evaluation may differ from another and count as equal. No two runs end on a token."""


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
        """Return the cost of the first evaluation at an accuracy: 0 if the run began there, None if there is none."""
        first = self._first_at(accuracy)
        return None if first == len(self.cost) else self.cost[first] if first else 0.0

    def cost_below(self, accuracy: float) -> float:
        """Return the cost of the last evaluation below an accuracy, or 0."""
        first = self._first_at(accuracy)
        return self.cost[first - 1] if first > 1 else 0.0

    def accuracy_at(self, cost: float) -> float | None:
        """Return the accuracy of the evaluation at a cost, or None if there was none."""
        nearest = min(reversed(range(len(self.cost))), key=lambda i: abs(self.cost[i] - cost))
        return self.accuracy[nearest] if abs(self.cost[nearest] - cost) <= SAME_COST * cost else None

    def accuracies_around(self, cost: float) -> Sequence[float]:
        """Return the accuracy of the evaluation at a cost, or else those of the last one before and the first after."""
        if (accuracy := self.accuracy_at(cost)) is not None:
            return [accuracy]
        before = sum(spent < cost for spent in self.cost)
        return self.accuracy[max(before - 1, 0) : before + 1]

    def _first_at(self, accuracy: float) -> int:
        return sum(value < accuracy for value in self.monotone())


def accuracy_at(curves: Sequence[LearningCurve], cost: float) -> MeanInterval | None:
    """Return the mean accuracy at a cost, or None unless all runs were evaluated there."""
    found = [accuracy for curve in curves if (accuracy := curve.accuracy_at(cost)) is not None]
    return mean_interval(found) if len(found) == len(curves) else None


def lead_bounds(
    baseline: Mapping[Seed, LearningCurve], other: Mapping[Seed, LearningCurve], cost: float
) -> tuple[MeanInterval, MeanInterval]:
    """Return the least and the greatest lead of `other` over the baseline that the evaluations around a cost give,
    paired if both have the same seeds. They are the same if all runs were evaluated at that cost."""
    paired = baseline.keys() == other.keys()
    own = [other[seed].accuracies_around(cost) for seed in (baseline if paired else other)]
    base = [curve.accuracies_around(cost) for curve in baseline.values()]
    return (
        difference_interval([*map(min, own)], [*map(max, base)], paired=paired),
        difference_interval([*map(max, own)], [*map(min, base)], paired=paired),
    )


def is_seen_behind(behind: Sequence[LearningCurve], ahead: Sequence[LearningCurve], accuracy: float) -> bool:
    """Return whether, on average, the runs `behind` were evaluated below an accuracy at no less than the cost at which
    those `ahead` had it. Otherwise they may only have been evaluated later."""
    below = statistics.fmean(curve.cost_below(accuracy) for curve in behind)
    costs = [curve.cost_to(accuracy) for curve in ahead]
    reached = [cost for cost in costs if cost is not None]
    return len(reached) == len(costs) and below >= (1 - SAME_COST) * statistics.fmean(reached)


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
