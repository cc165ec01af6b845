"""Predicts the variance of a rollout's gradient from what is known of its prompt, by a log-linear regression.

Reward variance times squared norm would be the textbook prediction. But a rare outcome has the largest gradient, and no
prompt has enough of them to show it, so that product starves nearly solved prompts. The regression learns this from all
prompts. It is quasi-Poisson, and so fits means. Each batch has its own intercept, so units and trends do not matter.
"""

from __future__ import annotations

import msgspec
import numpy as np

from gvm_stream.allocator.arrays import Floats

PRIOR_SLOPES = (0.6, 0.5, 0.1, 0.0, 0.0)
"""Slopes in `PromptEvidence.predictors`."""
PRIOR_PRECISION = (200.0, 50.0, 50.0, 10.0, 50.0)
"""Their weights, in groups times the variance of the predictor."""
MAX_SLOPE = 2.0
MEMORY = 4096
"""Number of groups after which the weight of one has decayed to 1/e."""


class VarianceModel(msgspec.Struct):
    slopes: tuple[float, ...] = PRIOR_SLOPES
    equations: list[list[float]] = []
    """Discounted normal equations, with their right side as the last column."""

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
