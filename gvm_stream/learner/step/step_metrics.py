"""Per-rollout metrics of an optimiser step, and the check whether the step may be used."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, fields
from typing import NamedTuple

import numpy as np

from gvm_stream.allocator.arrays import Floats
from gvm_stream.stream.metrics.labels import SkipCause


class Skip(NamedTuple):
    cause: SkipCause
    reason: str
    """Description for users."""


@dataclass(frozen=True, eq=False)
class StepMetrics:
    """One column [R] for each figure of the R sampled rows of a step, over all ranks."""

    group_ids: Floats
    rollout_ids: Floats
    loss: Floats
    tokens: Floats
    distance: Floats
    """Sum over the tokens of |log-ratio|, in nats."""
    log_ratio: Floats
    """Log-ratio of the whole response: the sum over its tokens, each clamped."""
    log_ratio_squared: Floats
    """Sum over the tokens of their squared log-ratios."""
    ratio: Floats
    ratio_squared: Floats
    clamped: Floats
    entropies: Floats
    """Sum over the tokens of the policy's entropy, in nats."""
    divergences: Floats
    """Sum over the tokens of exp(-l) - 1 + l, with l the log-ratio to the reference model; 0 without one."""
    grad_sq_norms: Floats
    """Squared gradient norms in the lm_head; NaN if `learner.energies` is off."""

    @classmethod
    def joined(cls, parts: Sequence[StepMetrics]) -> StepMetrics:
        return cls(*(np.concatenate([[], *(getattr(part, field.name) for part in parts)]) for field in fields(cls)))

    @property
    def total_loss(self) -> float:
        losses: list[float] = self.loss.tolist()
        return sum(losses)  # numpy would warn about inf - inf

    @property
    def mismatch(self) -> float:
        return self._by_token(self.distance)

    @property
    def sampler_kl(self) -> float:
        """KL(sampler || policy) per token in nats: half the mean squared log-ratio (k2 of Schulman 2020)."""
        return self._by_token(self.log_ratio_squared) / 2

    @property
    def kl(self) -> float:
        """KL(policy || reference) per token in nats, estimated on rollouts of this policy (k3 of Schulman 2020)."""
        return self._by_token(self.divergences)

    @property
    def effective_sample_size(self) -> float:
        """Effective sample size per token: (sum w)^2 / sum w^2 over the number of tokens, where w are the importance
        weights of the tokens."""
        squares = self.ratio_squared.sum() * self.tokens.sum()
        return float(self.ratio.sum() ** 2 / squares) if squares else 1.0

    @property
    def effective_rollouts(self) -> float:
        """Effective sample size per rollout: (sum w)^2 / sum w^2 / R, where w are the importance weights of whole
        responses."""
        if not self.log_ratio.size:
            return 1.0
        weights = np.exp(self.log_ratio - self.log_ratio.max())
        return float(weights.sum() ** 2 / (weights**2).sum() / weights.size)

    def _by_token(self, sums: Floats) -> float:
        return float(sums.sum() / self.tokens.sum()) if self.tokens.size else 0.0

    def problem(self, max_mismatch: float, for_lag: float = 0.0) -> Skip | None:
        """Return why the step must not be used, or None if it may be. `for_lag` is added to the limit."""
        if not math.isfinite(self.total_loss):
            groups = named(self.group_ids[~np.isfinite(self.loss)])
            return Skip("not_finite", f"the loss is {self.total_loss} because of {groups}")
        if self.mismatch > max_mismatch + for_lag:
            lag = f" and {for_lag:.3g} for their lag" if for_lag else ""
            beyond = self.group_ids[self.distance > max_mismatch * self.tokens]
            return Skip(
                "mismatch",
                f"the log-probs are {self.mismatch:.3g} nats from those at sampling, more than "
                f"learner.max_logprob_mismatch = {max_mismatch:g}{lag}, because of {named(beyond)}",
            )
        return None


def named(groups: Iterable[float], limit: int = 20) -> str:
    numbers = sorted({int(group) for group in groups})
    more = f" and {len(numbers) - limit} more" if len(numbers) > limit else ""
    return f"group{'s' if len(numbers) > 1 else ''} {', '.join(map(str, numbers[:limit]))}{more}"
