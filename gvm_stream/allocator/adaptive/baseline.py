"""The baseline of the adaptive rule.

The baseline with the least variance is the mean reward weighted by squared gradient norms (Greensmith, Bartlett and
Baxter, JMLR 5, 2004). For the pass rate p and the ratio k of the squared norms of a success and a failure, it is

    k p / (k p + 1 - p)

The pass rate is estimated from a Beta prior and from the group's other rollouts. How many of these there are may depend
on the rollout's own outcome, so only a baseline that is linear in their outcomes leaves the gradient unbiased. The rule
takes the linear one with the least variance.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec
import numpy as np

from gvm_stream.allocator.arrays import Floats
from gvm_stream.allocator.policies.base import PromptStats
from gvm_stream.common.reward_signal import SAME_REWARD

MIN_BASELINE = 0.1
"""Baseline below which 0 takes its place. Failures then have no gradient, which saves their training. A baseline near 1
is never raised to it: a model with a high pass rate would get only negative advantages, which wreck it if rollouts are
off-policy."""


def norm_ratios(stats: PromptStats) -> Floats:
    """Return k [B]: the squared gradient norm of a success over that of a failure, and at most 1.

    A wrong answer is often an unlikely one, with a large gradient, so the best baseline is below the pass rate."""
    return np.minimum(stats.grad_sq_norm_success / stats.grad_sq_norm_failure, 1.0)


def sensitivity(*, pass_rate: Floats, norm_ratio: Floats) -> Floats:
    """Return the effect [B] of an error of the pass rate on the gradient's standard deviation, relative to that with
    equal norms, and at most 1."""
    mean_sq_norm = 1 - (1 - norm_ratio) * pass_rate  # in the unit of a failure's
    return np.asarray(np.minimum(np.sqrt(norm_ratio) / mean_sq_norm, 1))


class PriorBaseline(msgspec.Struct, frozen=True):
    """The prior Beta(a, b) of a prompt's pass rate, and the rewards that it stands for, from earlier groups."""

    a: float
    b: float
    failure: float
    """Reward of a failure. Only a group of one needs it."""
    gap: float
    """Reward of a success minus that of a failure, or less. The rest of the reward has the leave-one-out baseline."""
    norm_ratio: float = 1.0
    """k, from `norm_ratios`."""
    binary: bool = False
    """True if nearly all rewards are one of these two. The rest then has no baseline, so that an odd reward changes no
    other advantage."""
    offset: float = 1.0
    """Random number from 0 to 1, for the group's subsampling. Up to journal revision 5, it rounds a baseline near 1."""
    min_coefficient: float = 0.0
    """Raises `MIN_BASELINE`, in some stored plans of journal revision 6. New plans have 0."""

    def coefficients(self, rewards: Sequence[float], successes: Sequence[bool], weights: Sequence[float]) -> Floats:
        """Return the weighted advantages w (r - baseline) [n] of a complete group, in launch order."""
        low, high = self.endpoints(1 / weights[0] - 1)  # no outcome has entered the first weight
        if len(rewards) == 1:
            return np.array([rewards[0] - self.failure - self.gap * (high if low else 0.0)])
        r, s, w = np.array([rewards, successes, weights], float)
        of_others = _mean_of_others(s, w)
        rest = r - self.failure - self.gap * s
        rest *= abs(rest) > SAME_REWARD * self.gap
        if not self.binary:
            rest = (rest - _mean_of_others(rest, w)) * (np.ptp(rest) > SAME_REWARD * abs(r).max())
        return np.asarray(w * (rest + self.gap * (s - low * (1 - of_others) - high * of_others)))

    def endpoints(self, others: float) -> tuple[float, float]:
        """Return the baseline, as a share of the gap, if so many other rollouts all fail, and if they all succeed.

        It is the regression of a rollout's success on the mean of the others, with the squared norm as the weight."""
        k, a, total = self.norm_ratio, self.a, self.a + self.b
        mean = k * a / (k * a + self.b)
        step = 1 / (total + 1)  # by which the rollout's own success raises the mean of the others
        of_others, explained = (a + mean) * step, mean * (1 - mean) * step**2
        unexplained = (of_others * (1 - of_others) - explained) * (total + 1 + others) / (total + 2)
        slope = others * explained / step / (unexplained + others * explained)
        low, high = mean - slope * of_others, mean + slope * (1 - of_others)
        odds = self.min_coefficient * (others + 1)
        return 0.0 if low < min(max(odds / (1 + odds), MIN_BASELINE), 0.5) else low, high


def _mean_of_others(values: Floats, weights: Floats) -> Floats:
    """Return for each rollout the mean of the other values, which is exact if all are equal. Later rollouts count by
    their weights, whose sum does not depend on its outcome."""
    terms = np.array([values - values[0], np.ones(len(values))])
    later = (weights * terms)[:, ::-1].cumsum(1)[:, ::-1] - weights * terms
    total, count = terms.cumsum(1) - terms + later / weights
    return np.asarray(values[0] + total / count)
