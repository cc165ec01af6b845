"""The interface of a forgetting rule, which discounts a prompt's counts, and the rule with two fixed speeds.

Counts age by *policy versions*, not by groups or wall time: a prompt seen 50 updates ago says less about the current
policy than one seen at the last update (the form of CERO, arXiv 2606.05606, which keeps the prior proper). They age at
two speeds. The better a speed has predicted the groups of a prompt, the more weight it has in the estimate.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import exp, log
from typing import Any

import numpy as np

from gvm_stream.allocator.arrays import Floats, Ints
from gvm_stream.allocator.statistics.posterior import Posterior
from gvm_stream.allocator.statistics.prior import OnlinePrior, log_marginal

MIN_SURPRISE = 4
"""Minimum number of scored rollouts with which a group can trigger a change point."""
MAX_LOG_ODDS = 10.0
"""Bound of the log-odds between the two speeds. It is large enough for certainty, and small enough to be undone soon
when the other speed predicts better."""

RuleCounts = tuple[float, float, float, float, float]
"""The columns `COUNTS` of a prompt: fast successes and failures, slow ones, and the log-odds of the fast speed."""


class ForgettingRule:
    """Base class of the rules that turn the discounted counts of a prompt into the posterior of its pass rate."""

    def update(
        self, prompt: int, counts: Sequence[float], version: int, age: float, successes: int, failures: int, cost: float
    ) -> tuple[RuleCounts, bool]:
        """Return the counts after a further group, `age` policy versions after the last, and whether they started over
        at a change point. `cost` is the group's mean tokens of a rollout; 0 if none was completed."""
        raise NotImplementedError

    def posterior(self, prompts: Ints, counts: Floats, version: int, age: Floats) -> Posterior:
        """Return the posterior of B prompts, from their counts [5, B] and the age of these [B] in policy versions."""
        raise NotImplementedError

    def cost_prior(self, prompts: Ints) -> tuple[Floats, float] | None:
        """Return the predicted tokens of a rollout [B] and their weight in rollouts; None for the pool's mean."""
        return None

    def decayed_sum(self, total: float, value: float, memory: int) -> float:
        """Return total (1 - 1 / memory) + value. Each rule has its own rounding, which journals need to replay."""
        return (1 - 1 / memory) * total + value

    def grow(self, count: int) -> None:
        pass

    def reset(self, prompt: int) -> None:
        pass

    def state_dict(self) -> dict[str, Any]:
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        pass


class TwoSpeeds(ForgettingRule):
    """Exponential decay at two speeds, under one prior for all prompts. The arguments are those of `Estimates`."""

    def __init__(self, memory: tuple[float, float], prior: OnlinePrior, learn_prior: bool, change_point: float) -> None:
        self._memory, self._prior, self._learn_prior, self._change_point = memory, prior, learn_prior, change_point

    def update(
        self, prompt: int, counts: Sequence[float], version: int, age: float, successes: int, failures: int, cost: float
    ) -> tuple[RuleCounts, bool]:
        fast_s, fast_f, slow_s, slow_f, log_odds = counts
        keep_fast, keep_slow = exp(-age / self._memory[0]), exp(-age / self._memory[1])
        fast_s, fast_f, slow_s, slow_f = fast_s * keep_fast, fast_f * keep_fast, slow_s * keep_slow, slow_f * keep_slow
        log_odds *= keep_slow

        a, b, changed = self._prior.a, self._prior.b, False
        by_fast = log_marginal(a + fast_s, b + fast_f, successes, failures)
        by_slow = log_marginal(a + slow_s, b + slow_f, successes, failures)
        log_odds_now = min(max(log_odds + by_fast - by_slow, -MAX_LOG_ODDS), MAX_LOG_ODDS)
        if self._change_point > 0 and successes + failures >= MIN_SURPRISE:
            known = by_slow + _softplus(log_odds + by_fast - by_slow) - _softplus(log_odds)
            if changed := known - log_marginal(a, b, successes, failures) < -self._change_point:
                fast_s = fast_f = slow_s = slow_f = log_odds_now = 0.0
        if self._learn_prior:
            self._prior.observe(successes, failures, slow_s, slow_f)
        return (fast_s + successes, fast_f + failures, slow_s + successes, slow_f + failures, log_odds_now), changed

    def posterior(self, prompts: Ints, counts: Floats, version: int, age: Floats) -> Posterior:
        fast_s, fast_f, slow_s, slow_f, log_odds = counts
        keep_fast, keep_slow = np.exp(-age / self._memory[0]), np.exp(-age / self._memory[1])
        a, b = self._prior.a, self._prior.b
        return Posterior(
            fast_a=a + keep_fast * fast_s,
            fast_b=b + keep_fast * fast_f,
            slow_a=a + keep_slow * slow_s,
            slow_b=b + keep_slow * slow_f,
            fast_weight=1 / (1 + np.exp(-keep_slow * log_odds)),
        )


def _softplus(x: float) -> float:
    return max(x, 0.0) + log(1 + exp(-abs(x)))
