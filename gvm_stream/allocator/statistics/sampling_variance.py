"""Sampling variance of a group's gradient, and that which a uniform group of the same prompt would have.

With the scores g = grad log pi, and S the squared norm of the prompt's expected gradient, the leave-one-out estimator
of n rollouts has the variance

    ((n - 2) (E[(r - E r)^2 |g|^2] - S) + E[(r - r')^2 |g|^2]) / (n (n - 1)),   where S = -E[(r - r')^2 g.g'] / 2

for two independent rollouts. Groups of any size and design estimate these terms, because sum_j c_j f(y_j) estimates the
covariance of the reward with any f. The allocator has only norms, and sees S only in repeated responses. The learner
has inner products. A single rollout tells only the part of S that comes from a second one with the same response. Its
prior says how often a second one would have had another reward.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from gvm_stream.allocator.arrays import Bools, Floats
from gvm_stream.allocator.coefficients import rloo, weighted_rloo

SAME_NORM = 0.01
"""Relative difference that rounding gives the squared norms of equal responses."""
INDEPENDENT_TERMS = 4
"""Size from which a prior baseline depends so little on any one rollout that a group's terms count as independent.
Their spread is a far less noisy estimate of its variance than the squared gradient less S."""
LARGE_GROUP = 6
"""Size from which that estimate of S would be noisier than the variance is large. Such a group counts as one of a fixed
size, times what its unequal weights add."""


class GroupVariance(NamedTuple):
    """Variances of a group by its squared norms, times the square of its `weight`."""

    variance: float
    uniform: list[float]
    """Each rollout's term in the variance of a uniform group."""
    weight: float
    norm: float
    """Mean squared norm."""


class SampledGroup(NamedTuple):
    """The scored rollouts of a group. Arrays are [n]."""

    coefficients: Floats
    rewards: Floats
    successes: Bools
    prior: tuple[float, float]
    weights: Floats | None = None
    """`Member.weight`; None or 0 if the coefficients have the leave-one-out baseline."""
    gap: float = 0.0
    """Reward of a success over a failure."""
    probability: float = 0.0
    """Probability of the first response. Only `by_products` of a single rollout needs it."""

    def by_norms(self, norms: Floats, uniform_size: float, weight: float, signal: float = 0.0) -> GroupVariance:
        """Return the group's variances, from squared norms alone. `signal` is an estimate of S."""
        uniform = weight**2 * self._uniform_factors(uniform_size) * norms
        variance = float(weight**2 * self.coefficients**2 @ norms) - weight**2 * signal / len(norms)
        return GroupVariance(variance, uniform.tolist(), weight, float(norms.mean()))

    def uniform_variance(self, norms: Floats, size: float) -> float:
        """Return the variance of a uniform group of this size, from squared norms alone."""
        return float(self._uniform_factors(size) @ norms)

    def repeats(self, norms: Floats, tokens: Floats) -> Floats:
        """Return for each success the share of the other rollouts that are the same response, as far as equal lengths
        and norms show that; 0 for a failure."""
        same = (abs(norms[:, None] - norms) <= SAME_NORM * norms) & (tokens[:, None] == tokens)
        return np.asarray(self.successes * (self.successes @ same.astype(float) - 1) / max(len(norms) - 1, 1))

    def repeated_signal(self, norms: Floats, tokens: Floats) -> float:
        """Return the part of S = E[A A' g.g'] that comes from repeated successes with the advantages A. Responses that
        only seem equal lose their own variance, and no more."""
        return float(len(norms) * self.coefficients**2 * self.repeats(norms, tokens) @ norms)

    def by_products(self, products: Floats, uniform_size: float) -> tuple[float, float]:
        """Return the variances of this group and of a uniform one, given the scores' inner products [n, n]."""
        c, n = self._leave_one_out(), uniform_size
        squared, norms = c @ products @ c, products.diagonal()
        if len(c) >= LARGE_GROUP and (equal := rloo(self.rewards) ** 2 @ norms) > 0:
            signal = squared - _variance_of_rloo(self.rewards, products) * (c**2 @ norms) / equal
        else:
            signal = -self._pair_weight() * (np.subtract.outer(self.rewards, self.rewards) ** 2 * products).sum() / 2
        uniform = self._uniform_factors(n) @ norms - signal * (n - 2) / (n * (n - 1))
        if len(c) == 1:
            signal = self._signal_of_one() * norms[0]
        if len(c) >= INDEPENDENT_TERMS and self.weights is not None and self.weights.any():
            return _variance_of_terms(self.coefficients, self.weights, products), float(uniform)
        return float(self.coefficients @ products @ self.coefficients - signal), float(uniform)

    def _signal_of_one(self) -> float:
        """Return the factor of a single rollout's squared norm in S. A likely success takes probability from the other
        responses, and the pass rate rises by the share of these that fail."""
        failing = min(self.prior[1] / sum(self.prior) / max(1 - self.probability, 1e-9), 1.0)
        return float(self.probability * self.successes[0] * max(self.gap * failing, abs(self.coefficients[0])) ** 2)

    def _leave_one_out(self) -> Floats:
        if self.weights is None or not self.weights.any():
            return self.coefficients
        return weighted_rloo(self.rewards, self.weights)

    def _pair_weight(self) -> float:
        """Return the weight of an ordered pair of rollouts, which is 1 / (n (n - 1)) in a group of a fixed size."""
        centred = self.rewards - self.rewards.mean()
        squares = len(centred) * float(centred @ centred)
        return max(float(self._leave_one_out() @ centred), 0.0) / squares if squares else 0.0

    def _uniform_factors(self, n: float) -> Floats:
        """Return the factors of the squared norms. The mean reward is taken at the posterior mean of the pass rate."""
        (a, b), won, size = self.prior, self.successes, len(self.rewards)
        if size == 1 and self.weights is not None and self.weights.any():
            other = (b if won[0] else a) / (a + b + 1)
            squared_advantage = other * (other * (a + b + 1) + 1) / (a + b + 2)
            return np.array([self.gap**2 * ((n - 2) * squared_advantage + other) / (n * (n - 1))])
        if not (coefficients := self._leave_one_out()).any():
            return np.zeros(size)
        centred, successes = self.rewards - self.rewards.mean(), int(won.sum())
        gap = float(centred @ won) * size / max(successes * (size - successes), 1)
        deviations = centred - gap * ((a + successes) / (a + b + size) - successes / size)
        pairs = self._pair_weight() * (size * centred**2 + centred @ centred)
        return np.asarray(((n - 2) * coefficients * deviations + pairs).clip(0) / (n * (n - 1)))


def _variance_of_terms(coefficients: Floats, weights: Floats, products: Floats) -> float:
    """Return the variance of a weighted mean of independent terms, from their deviations from it."""
    deviations = np.diag(coefficients) - np.outer(weights, coefficients)
    return float((deviations @ products * deviations).sum() / (1 - weights @ weights))


def _variance_of_rloo(rewards: Floats, products: Floats) -> float:
    """Return an unbiased estimate for a fixed size of four or more. The estimator is the mean over pairs of
    (r - r') (g - g') / 2, so the products of pairs without a common rollout estimate S."""
    n, differences, norms = len(rewards), np.subtract.outer(rewards, rewards), products.diagonal()
    by_rollout = (np.diag(differences.sum(1)) - differences) / 2
    overlaps = by_rollout @ products @ by_rollout.T
    same = (differences**2 * (np.add.outer(norms, norms) - 2 * products)).sum() / 4
    disjoint = overlaps.sum() - 4 * overlaps.trace() + 2 * same
    return float(overlaps.sum() / (n * (n - 1)) ** 2 - disjoint / (n * (n - 1) * (n - 2) * (n - 3)))
