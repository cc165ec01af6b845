"""Online Bayesian regression that learns how much each feature matters."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from gvm_stream.allocator.arrays import Floats, pack, unpack

START_VARIANCE = 0.3
"""Prior variance of the weights of a feature before any data."""
START_WEIGHT = 0.1
"""Weight of `START_VARIANCE` in the fitted prior variance, as a number of well-determined weights."""
MAX_VARIANCE = 25.0


class Regression:
    """Maximises a sum of log-likelihoods, each replaced by a parabola at the time it comes (an extended Kalman filter
    in information form), under Gaussian priors on the weights.

    The columns of one feature share their prior variance, which is fitted to the evidence (MacKay, Neural Computation
    4(3), 1992). That of a useless feature goes towards 0, and its weights with it. Columns without a name have the
    prior variance `fixed_variance`.
    """

    def __init__(self, fixed_variance: float) -> None:
        self.weights: Floats = np.zeros(0)
        self._information: Floats = np.zeros((0, 0))
        self._target: Floats = np.zeros(0)
        self._variances = {"": fixed_variance}

    def widen(self, width: int) -> None:
        if more := width - len(self.weights):
            self.weights, self._target = np.pad(self.weights, (0, more)), np.pad(self._target, (0, more))
            self._information = np.pad(self._information, (0, more))

    def observe(self, matrix: Floats, at: Floats, score: Floats, information: Floats) -> None:
        """Add N log-likelihoods of the predictions `matrix @ weights`. They have the slope `score` and the curvature
        minus `information` at the predictions `at`."""
        scaled = matrix * np.sqrt(information)[:, None]
        self._information += scaled.T @ scaled
        self._target += (score + information * at) @ matrix

    def fit(self, names: Sequence[str], decay: float) -> None:
        """Update weights and prior variances, given the feature of each column. Then discount all that was observed."""
        variances = np.array([self._variances.setdefault(name, START_VARIANCE) for name in names])
        covariance = _inverse(self._information + np.diag(1 / variances))
        self.weights = covariance @ self._target
        determined, features = (1 - covariance.diagonal() / variances).clip(0, 1), np.array(names)
        for name in self._variances.keys() - {""}:
            own = features == name
            squares = np.square(self.weights[own]).sum() + START_WEIGHT * START_VARIANCE
            self._variances[name] = min(float(squares / (determined[own].sum() + START_WEIGHT)), MAX_VARIANCE)
        self._information *= decay
        self._target *= decay

    def state_dict(self) -> dict[str, Any]:
        arrays = [pack(array) for array in (self.weights, self._information, self._target)]
        return {"arrays": arrays, "variances": dict(self._variances)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.weights, self._information, self._target = map(unpack, state["arrays"])
        self._variances = dict(state["variances"])


def _inverse(matrix: Floats) -> Floats:
    """Invert a positive definite matrix by recursive 2x2 block inversion. This mostly uses matrix products, and is
    several times faster than `inv`."""
    half = len(matrix) // 2
    if half < 24:
        return np.asarray(np.linalg.inv(matrix), np.float64)
    first = _inverse(matrix[:half, :half])
    solved = first @ matrix[:half, half:]
    inverse = np.empty_like(matrix)
    inverse[half:, half:] = second = _inverse(matrix[half:, half:] - matrix[half:, :half] @ solved)
    inverse[:half, half:] = corner = -solved @ second
    inverse[half:, :half] = corner.T
    inverse[:half, :half] = first - corner @ solved.T
    return inverse
