"""A model of the squared gradient norm of rollouts by class and length, learned from all prompts."""

from __future__ import annotations

from collections.abc import Sequence
from math import exp, log
from typing import Any, NamedTuple

import numpy as np

from gvm_stream.allocator.arrays import Floats

MAX_RATIO = 30.0
"""Maximum factor by which a squared norm may lie above or below what its length predicts."""
MEMORY = 4096
"""Number of rollouts after which the weight of one has decayed to 1/e; for the variance estimates, number of groups."""
BORROWED = 4.0
"""Maximum weight, in rollouts, with which the fit for successes uses the data of failures, and vice versa. A class
without rollouts of its own relies on these."""
RIDGE = 1.0
"""Strength of the ridge penalty towards slope 1, in squared log lengths: as much as about four rollouts of usual
spread."""
LOG_MAX_RATIO = log(MAX_RATIO)
MIN_NORM = 1e-30
LOG_MIN = log(MIN_NORM)
SHRINKAGE_RANGE = (0.1, 20.0)

GradNormObservation = tuple[bool, int, float]
"""Success, token count and squared gradient norm of a rollout."""


class Line(NamedTuple):
    """Typical squared norm exp(intercept) * tokens^slope, and the mean ratio of squared norms to it.

    A line through logarithms predicts a median. Times the mean ratio it predicts the mean, whatever the distribution
    (the smearing estimate of Duan 1983).
    """

    intercept: float
    slope: float
    mean_ratio: float

    def mean(self, tokens: Floats) -> Floats:
        """Return the mean squared norm at these lengths, which are above 0."""
        return np.asarray(self.mean_ratio * np.exp(self.intercept + self.slope * np.log(tokens)))

    def at(self, tokens: float) -> float:
        """Return the mean squared norm at one length."""
        return self.mean_ratio * exp(self.intercept + self.slope * log(tokens))


class GradNormModel:
    """Regression of log squared norm on log length in each class, by discounted sums. It takes O(1) per rollout.

    The regression is shrunk to slope 1, that is squared norm in proportion to length, because a gradient is a sum over
    tokens whose terms are uncorrelated.
    """

    def __init__(self) -> None:
        # The sums begin with a millionth of a rollout that has one token and squared norm 1. So before any rollout is
        # observed, the predicted squared norm is the number of tokens.
        nothing = [1e-6, 0.0, 0.0, 0.0, 0.0, 1e-6]
        self._sums = {True: nothing, False: nothing.copy()}
        """Discounted sums of 1, x, y, xx, xy and ratios by class; x = log tokens, y = log squared norm."""
        self._groups, self._within, self._around = 8.0, 1.0, 1.5
        """Discounted number of groups, and over these the variance of squared norms relative to their prediction:
        within a group, and around 1. The initial values stand for a variance of 1 within a prompt and of 1/2 between
        prompts of equal length."""

    def line(self, success: bool) -> Line:
        """Return the line of a class; O(1)."""
        return Line(*self._fit(success), self._mean_ratio(success))

    def _fit(self, success: bool) -> tuple[float, float]:
        """Return the intercept and the slope of a class."""
        n, x, y, xx, xy, _ = self._sums[success]
        other_n, other_x, other_y, other_xx, other_xy, _ = self._sums[not success]
        share = BORROWED / (BORROWED + other_n)
        n += share * other_n
        x, y = (x + share * other_x) / n, (y + share * other_y) / n
        slope = (xy + share * other_xy - n * x * y + RIDGE) / (xx + share * other_xx - n * x * x + RIDGE)
        slope = min(max(slope, 0.0), 2.0)  # at 2, all terms of the sum over tokens point the same way
        return y - slope * x, slope

    @property
    def shrinkage(self) -> float:
        """Weight of the predicted squared norm in a prompt's estimate, as a number of rollouts. It is the variance of
        squared norms within a group over that between prompts, both relative to what the length predicts (empirical
        Bayes)."""
        low, high = SHRINKAGE_RANGE
        return min(max(self._within / max(self._around - self._within, self._within / high), low), high)

    def observe(self, group: Sequence[GradNormObservation]) -> list[float]:
        """Count the rollouts of a group. Return their squared norms, limited to between 1 / MAX_RATIO and MAX_RATIO
        times what their lengths predict."""
        keep = (1 - 1 / MEMORY) ** len(group)
        # Without min and max, and with local sums, because the allocator's speed depends on these loops.
        logs = [
            (success, log(tokens) if tokens > 1 else 0.0, log(norm) if norm > MIN_NORM else LOG_MIN, norm)
            for success, tokens, norm in group
        ]
        for success, (n, sum_x, sum_y, xx, xy, ratios) in self._sums.items():
            # Logarithms are not robust against very small values, and a memorised response has next to no squared norm.
            # So it counts as at least one part in MAX_RATIO of the typical squared norm per token.
            lowest = (sum_y - sum_x) / n - LOG_MAX_RATIO
            n, sum_x, sum_y, xx, xy = keep * n, keep * sum_x, keep * sum_y, keep * xx, keep * xy
            for won, x, y, _ in logs:
                if won == success:
                    n += 1.0
                    sum_x += x
                    sum_y += (y := x + lowest if y < x + lowest else y)
                    xx += x * x
                    xy += x * y
            self._sums[success] = [n, sum_x, sum_y, xx, xy, keep * ratios]
        classes = {success: (*self._fit(success), sums) for success, sums in self._sums.items()}
        clipped, relative = [], []
        for success, x, y, grad_sq_norm in logs:
            intercept, slope, sums = classes[success]
            typical = intercept + slope * x
            ratio = y - typical
            if -LOG_MAX_RATIO <= ratio <= LOG_MAX_RATIO:
                ratio = exp(ratio)
                clipped.append(grad_sq_norm)
            else:
                ratio = MAX_RATIO if ratio > 0 else 1 / MAX_RATIO
                clipped.append(ratio * exp(typical))
            sums[5] += ratio
            relative.append((success, ratio))
        of_success, of_failure = self._mean_ratio(True), self._mean_ratio(False)
        self._observe_spread([ratio / (of_success if success else of_failure) for success, ratio in relative])
        return clipped

    def _mean_ratio(self, success: bool) -> float:
        n, _, _, _, _, total = self._sums[success]
        other_n, _, _, _, _, other_total = self._sums[not success]
        share = BORROWED / (BORROWED + other_n)
        return (total + share * other_total) / (n + share * other_n)

    def _observe_spread(self, ratios: list[float]) -> None:
        k = len(ratios)
        if k < 2:
            return
        mean = sum(ratios) / k
        keep = 1 - 1 / MEMORY
        within = sum((ratio - mean) ** 2 for ratio in ratios) / (k - 1)
        around = sum((ratio - 1) ** 2 for ratio in ratios) / k
        weight = self._groups = keep * self._groups + 1
        self._within += (within - self._within) / weight
        self._around += (around - self._around) / weight

    def state_dict(self) -> dict[str, Any]:
        return {
            "success": list(self._sums[True]),
            "failure": list(self._sums[False]),
            "spread": [self._groups, self._within, self._around],
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._sums = {True: list(state["success"]), False: list(state["failure"])}
        self._groups, self._within, self._around = state["spread"]
