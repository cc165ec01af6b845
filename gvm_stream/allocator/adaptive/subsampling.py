"""The second phase of the adaptive rule: which rollouts of a complete group are trained on.

    x     = |weight * coefficient| * |grad log pi|    a rollout's term in the gradient of the batch
    q     = min(x / sqrt(price * t), 1)               probability of training on it; t is its number of tokens
    price = variance / total cost * cost of a trained token

A rollout that is trained on has its coefficient divided by q, so the gradient stays unbiased. Its variance becomes the
sum of x^2 / q, and these q minimise variance * total cost (two-phase sampling: Neyman, JASA 33, 1938; Cochran, Sampling
Techniques, 1977, chapter 12). The price is that of recent batches, so each batch is a step towards that minimum.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

import msgspec
import numpy as np

from gvm_stream.allocator.arrays import Floats
from gvm_stream.allocator.costs import TimeModel
from gvm_stream.allocator.types import Scored

MEMORY = 256
"""Number of rollouts after which the weight of one in the price has decayed to 1/e."""
MAX_VARIANCE = 2.0
"""Greatest ratio of a batch's variance to that of all remembered rollouts, so that no outlier sets the price."""


def sq_norms(scored: Sequence[Scored]) -> Floats:
    """Return the squared gradient norms [n] that are known with the verdicts. Tokens stand in for the others."""
    return np.array([one.tokens if one.grad_sq_norm is None else one.grad_sq_norm for one in scored], float)


class Subsampling(msgspec.Struct, frozen=True):
    """The plan of one group's second phase."""

    price: float
    """Variance that a trained token must save, over the square of the group's weight."""
    prompt_tokens: float
    """Tokens of the prompt that no other one shares. They are trained on once if any of its rollouts is."""
    max_advantage: float
    """Bound on an advantage over q, in case a norm is far above its estimate, as it can be off-policy."""
    random: float
    """Number from 0 to 1. The rollouts whose q is above it are trained on, so their prompt is paid for the least."""

    def probabilities(self, coefficients: Floats, weights: Floats, scored: Sequence[Scored]) -> Floats:
        """Return q [n], which is 1 for a rollout without a gradient. `weights` are those in the group's mean.

        The rollouts with the most variance per token bear the cost of the prompt together, and so have the same q."""
        variances, tokens = coefficients**2 * sq_norms(scored), np.array([max(one.tokens, 1) for one in scored], float)
        best_first = np.argsort(-variances / tokens)
        with_prompt = (variances[best_first].cumsum() / (self.prompt_tokens + tokens[best_first].cumsum())).max()
        found = np.sqrt(np.minimum(variances / tokens, with_prompt) / self.price)
        return np.where(coefficients, found.clip(abs(coefficients) / weights / self.max_advantage).clip(0, 1), 1.0)


class WorkSums(NamedTuple):
    """Sums over some groups."""

    variance: float = 0.0
    """Sum of x^2 / q."""
    sq_norm: float = 0.0
    rollouts: float = 0.0
    tokens: float = 0.0
    prompt_tokens: float = 0.0
    trained_tokens: float = 0.0
    trained_prompt_tokens: float = 0.0

    @classmethod
    def of_group(cls, weighted: Floats, scored: Sequence[Scored], prompt_tokens: float) -> WorkSums:
        """`weighted` [n] are the coefficients that were trained with, times the weight of the group."""
        norms, tokens = sq_norms(scored), np.array([one.tokens for one in scored])
        sums = weighted**2 @ norms, norms.sum(), len(scored), tokens.sum(), prompt_tokens
        return cls(*map(float, (*sums, tokens @ (weighted != 0), prompt_tokens * weighted.any())))

    def after(self, groups: Sequence[WorkSums]) -> WorkSums:
        """Return these sums, discounted, plus those of a new batch."""
        new = WorkSums(*map(math.fsum, zip(*groups, strict=True)))
        limit = MAX_VARIANCE * self.variance * max(new.rollouts / self.rollouts, 1) if self.variance else math.inf
        new, keep = new._replace(variance=min(new.variance, limit)), math.exp(-new.rollouts / MEMORY)
        found = WorkSums(*(keep * old + more for old, more in zip(self, new, strict=True)))
        return found if math.isfinite(sum(found)) else self

    def price(self, time: TimeModel) -> float:
        """Return the variance that a trained token must save to be worth its time; 0 if it is free."""
        seconds = self._sampling_seconds(time) + time.costs.prompt_token * self.prompt_tokens
        seconds += time.costs.trained_token * (self.trained_tokens + self.trained_prompt_tokens)
        return self.variance * time.costs.trained_token / seconds if seconds else 0.0

    def prompt_token_cost(self, time: TimeModel) -> float:
        """Return the time of a prompt token over that of a response token, each with its share of training."""
        costs = time.costs
        if not (self.tokens and self.prompt_tokens):
            return 0.0
        of_prompt = costs.prompt_token + costs.trained_token * self.trained_prompt_tokens / self.prompt_tokens
        return of_prompt * self.tokens / (self._sampling_seconds(time) + costs.trained_token * self.trained_tokens)

    def _sampling_seconds(self, time: TimeModel) -> float:
        return float(time.seconds(0.0, self.rollouts, self.tokens / (self.rollouts or 1), trained=0.0))
