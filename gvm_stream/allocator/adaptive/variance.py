"""Predicts the variance of a rollout's gradient from what is known of its prompt, by a log-linear regression.

Reward variance times squared norm would be the textbook prediction. But a rare outcome has the largest gradient, and no
prompt has enough of them to show it, so that product starves nearly solved prompts. The regression learns this from all
prompts. It is quasi-Poisson, and so fits means. Each batch has its own intercept, so units and trends do not matter.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import exp, log
from operator import mul

import msgspec
import numpy as np

from gvm_stream.allocator.arrays import Floats
from gvm_stream.allocator.types import Scored

PRIOR_SLOPES = (0.6, 0.5, 0.1, 0.0, 0.0)
"""Slopes in `PromptEvidence.predictors`."""
PRIOR_PRECISION = (200.0, 50.0, 50.0, 10.0, 50.0)
"""Their weights, in groups times the variance of the predictor."""
MAX_SLOPE = 2.0
MIN_RELATIVE = 1e-3
"""Least reward variance and squared norm, relative to the usual ones."""
MEMORY = 4096
"""Number of groups after which the weight of one has decayed to 1/e."""


class PromptEvidence(msgspec.Struct):
    """Evidence on a prompt, from earlier groups and from the rollouts of this one so far."""

    a: float
    b: float
    """Beta parameters of the pass rate."""
    cost: float
    """Expected tokens of a rollout."""
    rollouts: float
    """Number of rollouts that `cost` and `within` rest on."""
    norm: float
    """Mean squared gradient norm, in `norm_unit`."""
    norms: float
    """Number of rollouts that `norm` rests on."""
    gap: float
    within: float
    """`Grades`, in `reward_unit`."""
    norm_unit: float
    reward_unit: float
    """Units are 0 while they are not known."""

    def add(self, outcome: Scored, last_of_class: float | None) -> None:
        """Count a rollout. `last_of_class` is the group's last reward with the same success, if there is one."""
        self.a, self.b = self.a + outcome.accepted, self.b + (not outcome.accepted)
        self.rollouts += 1
        self.cost += (max(outcome.tokens + outcome.extra_cost, 1) - self.cost) / self.rollouts
        if outcome.grad_sq_norm is not None and self.norm_unit:
            self.norms += 1
            self.norm += (min(outcome.grad_sq_norm / self.norm_unit, 1 / MIN_RELATIVE) - self.norm) / self.norms
        if last_of_class is not None and self.reward_unit:
            within = (outcome.reward - last_of_class) ** 2 / 2 / self.reward_unit
            self.within += (min(within, 1 / MIN_RELATIVE) - self.within) / self.rollouts

    def predictors(self) -> tuple[float, ...]:
        """Return the inputs of `VarianceModel`."""
        total = self.a + self.b
        reward_variance = self.gap * self.a * self.b / total / (total + 1) + self.within
        ease, norm = self.a / total - 0.5, log(self.norm + MIN_RELATIVE)
        return log(reward_variance + MIN_RELATIVE), log(self.cost), norm, ease, ease * norm


def predicted_variance(slopes: Sequence[float], predictors: Sequence[float]) -> float:
    """Return the variance of one rollout's gradient, up to a factor that is the same for all prompts."""
    return exp(sum(map(mul, slopes, predictors)))


class VarianceModel(msgspec.Struct):
    slopes: tuple[float, ...] = PRIOR_SLOPES
    equations: list[list[float]] = []
    """Discounted normal equations, with their right side as the last column."""

    def predict(self, evidence: Sequence[PromptEvidence]) -> Floats:
        """Return `predicted_variance` of each prompt."""
        return np.array([predicted_variance(self.slopes, prompt.predictors()) for prompt in evidence])

    def observe(self, predictors: Floats, exposures: Floats, variances: Floats, groups: int) -> None:
        """Take a Newton step with the N rollouts of a batch. The mean of their `variances` [N], which add up to about 1
        a group, is in proportion to `exposures` [N] times the prediction."""
        expected = exposures * np.exp(predictors @ self.slopes)
        expected *= variances.sum() / expected.sum()
        centred = predictors - np.average(predictors, axis=0, weights=expected)
        information = (centred.T * expected) @ centred
        new = np.column_stack([information, information @ self.slopes + centred.T @ variances])
        sums = new + np.exp(-groups / MEMORY) * np.array(self.equations or 0.0)
        prior = np.diag(PRIOR_PRECISION)
        slopes = np.linalg.solve(sums[:, :-1] + prior, sums[:, -1] + prior @ PRIOR_SLOPES)
        self.equations, self.slopes = sums.tolist(), tuple(slopes.clip(-MAX_SLOPE, MAX_SLOPE).round(6).tolist())
