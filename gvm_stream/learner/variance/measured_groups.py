"""Draws the groups whose sampling variance is measured, and estimates that of their batch.

A few groups have most of the variance, and the log-probs show which. So a group is drawn with a probability in
proportion to its predicted variance over the root of its cost, and counts with the inverse of that (Horvitz and
Thompson, JASA 47, 1952). The same estimate is made of the predictions, whose true sums are known: a control variate.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from gvm_stream.allocator.arrays import Floats, Ints
from gvm_stream.stream.protocol.messages import MeasuredVariance

MEMORY = 50
"""Number of batches over which the usual predicted variance is averaged."""
FLOOR = 0.05
"""Share of the usual variance that is spread evenly over the groups, in case a prediction is far too low."""


def predicted_variances(
    rollouts: Sequence[tuple[float, float, float]], surprise: float, gap: float, uniform_size: float
) -> tuple[float, float]:
    """Return rough variances of a group and of a uniform one, from each rollout's coefficient, reward and squared norm.
    For a single rollout, `surprise` is the prior probability of the other outcome, whose reward differs by `gap`.

    Every group of a run gets this, so it has plain numbers, and is many times faster than `SampledGroup.by_norms`."""
    coefficients, rewards, norms = zip(*rollouts, strict=True)
    if (size := len(rewards)) == 1:
        squares, spread = [(gap * surprise) ** 2], gap**2 * surprise * (1 - surprise)
    else:
        mean = sum(reward - rewards[0] for reward in rewards) / size
        squares = [(reward - rewards[0] - mean) ** 2 / (size - 1) for reward in rewards]
        spread = sum(squares) / size
    uniform = sum((square + spread / (uniform_size - 1)) * norm for square, norm in zip(squares, norms, strict=True))
    return sum(c * c * norm for c, norm in zip(coefficients, norms, strict=True)), uniform / uniform_size


class GroupDraw(NamedTuple):
    """The K groups to measure, among the B of a batch. All variances and gradients include the weight of the group."""

    drawn: Ints
    probabilities: Floats
    """Probabilities [K] with which they were drawn."""
    predicted: Floats
    """`predicted_variances` of all groups, [B, 2]."""
    weight: float

    def estimate(self, variances: Floats, products: Floats) -> MeasuredVariance:
        """Return the variances of the batch, given those of the drawn groups [K, 2], and the inner products of their
        gradients [K, K]."""
        inverse, others = 1 / self.probabilities, len(self.predicted) - 1
        sampling, uniform = (inverse @ variances).tolist()
        of_pairs = inverse @ (products - np.diag(products.diagonal())) @ inverse
        return MeasuredVariance(
            sampling=sampling,
            uniform=uniform,
            between_prompts=float(inverse @ products.diagonal() - of_pairs / others) - sampling if others else 0.0,
            predicted=(*(inverse @ self.predicted[self.drawn]).tolist(), *self.predicted.sum(0).tolist()),
            weight=self.weight,
            groups=len(self.drawn),
        )


class GroupSampler:
    """Draws by the usual variance of recent batches, so that a batch with a rare large gradient gets more draws."""

    def __init__(self) -> None:
        self._usual, self._batches = np.zeros(2), 0
        self.drawn = 0
        """Number of groups that have been drawn."""

    def draw(self, predicted: Floats, costs: Floats, budget: float, seed: int) -> GroupDraw | None:
        """Draw groups whose `costs` [B] add up to about `budget` in the mean. Return None if none has a variance."""
        if not 0 < predicted.sum() < np.inf:
            return None
        self._batches += 1
        self._usual += (predicted.sum(0) - self._usual) / min(self._batches, MEMORY)
        sizes = (np.hypot(*(predicted / self._usual.clip(1e-300)).T) + FLOOR / len(costs)) * predicted.any(1)
        probabilities = np.minimum(budget * sizes / np.sqrt(costs * costs.mean()), 1)
        drawn = np.flatnonzero(np.random.default_rng(seed).random(len(costs)) < probabilities)
        self.drawn += len(drawn)
        weight = min(budget, costs.sum()) / costs.mean() / self._usual.sum()
        return GroupDraw(drawn, probabilities[drawn], predicted, float(weight))
