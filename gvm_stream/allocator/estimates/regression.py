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
TREND = "trend of "
WALK = (0.02, 3.0)
"""Variance of the random walk of a weight and of its slope per unit of time, over the prior variance of the slope."""


class Regression:
    """Maximises a sum of log-likelihoods, each replaced by a parabola at the time it comes (an extended Kalman filter
    in information form), under Gaussian priors on the weights.

    The columns of one feature share their prior variance, which is fitted to the evidence (MacKay, Neural Computation
    4(3), 1992). That of a useless feature goes towards 0, and its weights with it. Columns without a name have the
    prior variance `fixed_variance`, and their slopes `slope_variance`.

    Some weights may follow a local linear trend (Harvey, Forecasting, Structural Time Series Models and the Kalman
    Filter, 1989): each has a slope, and both take a random walk. The slopes of a feature share a prior variance, too,
    which also sets the speed of the walk. So a feature whose effect does not change keeps all its evidence.
    """

    def __init__(self, fixed_variance: float, slope_variance: float = 1.0) -> None:
        self.weights: Floats = np.zeros(0)
        self.slopes: Floats = np.zeros(0)
        """Change of each weight per unit of time; 0 for those without a trend."""
        self._trended: list[int] = []
        """Columns with a trend. Their slopes follow the weights in `_information` and `_target`."""
        self._information: Floats = np.zeros((0, 0))
        self._target: Floats = np.zeros(0)
        self._variances = {"": fixed_variance}
        self._slope_variance = slope_variance

    def widen(self, width: int) -> None:
        if more := width - len(self.weights):
            self._insert([len(self.weights)] * more)
            self.weights, self.slopes = np.pad(self.weights, (0, more)), np.pad(self.slopes, (0, more))

    def advance(self, names: Sequence[str], trended: Sequence[int], time: float) -> None:
        """Let `time` pass, in which the columns `trended` follow their trends. `names` has the feature of each."""
        if new := sorted(set(trended) - set(self._trended)):
            self._insert([len(self._target)] * len(new))
            self._trended += new
        if not time:
            return
        information, target = self._information, self._target
        levels, slopes = self._trended, list(range(len(names), len(target)))
        information[:, slopes] -= time * information[:, levels]
        information[slopes] -= time * information[levels]
        target[slopes] -= time * target[levels]
        walk = time * np.outer(WALK, self._prior(self._names(names)[len(names) :])).ravel()
        coupling = information[moving := levels + slopes]
        gain = np.linalg.solve(coupling[:, moving] + np.diag(1 / walk), coupling)
        target -= target[moving] @ gain
        information -= coupling.T @ gain

    def observe(self, matrix: Floats, at: Floats, score: Floats, information: Floats) -> None:
        """Add N log-likelihoods of the predictions `matrix @ weights`. They have the slope `score` and the curvature
        minus `information` at the predictions `at`."""
        scaled, width = matrix * np.sqrt(information)[:, None], len(self.weights)
        self._information[:width, :width] += scaled.T @ scaled
        self._target[:width] += (score + information * at) @ matrix

    def fit(self, names: Sequence[str], decay: float) -> None:
        """Update weights and prior variances, given the feature of each column. Then discount all that was observed."""
        features = np.array(every := self._names(names))
        variances, precision = self._prior(every), self._information.copy()
        precision.flat[:: len(precision) + 1] += 1 / variances
        covariance = _inverse(precision)
        found = covariance @ self._target
        self.weights, self.slopes[self._trended] = found[: len(names)], found[len(names) :]
        determined = (1 - covariance.diagonal() / variances).clip(0, 1)
        for name in self._variances.keys() - {""}:
            own = features == name
            squares = np.square(found[own]).sum() + START_WEIGHT * START_VARIANCE
            self._variances[name] = min(float(squares / (determined[own].sum() + START_WEIGHT)), MAX_VARIANCE)
        self._information *= decay
        self._target *= decay

    def state_dict(self) -> dict[str, Any]:
        arrays = [pack(array) for array in (self.weights, self._information, self._target)]
        trend = {"trended": list(self._trended), "slopes": pack(self.slopes)}
        return {"arrays": arrays, "variances": dict(self._variances), **trend}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.weights, self._information, self._target = map(unpack, state["arrays"])
        self._variances, self._trended = dict(state["variances"]), list(state.get("trended", ()))
        self.slopes = unpack(state["slopes"]) if "slopes" in state else np.zeros(len(self.weights))

    def _insert(self, places: list[int]) -> None:
        self._information = np.insert(np.insert(self._information, places, 0, 0), places, 0, 1)
        self._target = np.insert(self._target, places, 0)

    def _names(self, names: Sequence[str]) -> list[str]:
        return [*names, *(TREND + names[column] for column in self._trended)]

    def _prior(self, names: Sequence[str]) -> Floats:
        known = self._variances
        return np.array(
            [self._slope_variance if name == TREND else known.setdefault(name, START_VARIANCE) for name in names]
        )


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
