"""The curriculum of the adaptive rule: which prompts it prefers, and how strongly.

    signal      = E[p (1 - p)], plus the variance of graded rewards among successes and among failures
    preference  ~ (signal / tokens ** COST_POWER) ** exponent, above a floor, and with the mean 1

The strength is from 0 to 1, and follows the gain in reward variance per token that the estimates predict for these
preferences, as far as the sampled groups bear it out.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

import msgspec
import numpy as np

from gvm_stream.allocator.arrays import Floats, Ints
from gvm_stream.allocator.policies.base import PromptStats
from gvm_stream.allocator.selection.inclusion import capped_shares
from gvm_stream.allocator.types import Member

COST_POWER = 0.75
MIN_PREFERENCE, MAX_PREFERENCE = 0.02, 16.0
"""Bounds on the weight of a prompt, relative to the average one."""
KEPT_SHARE = 0.6
"""Weight that the prompts with the most signal keep however long their responses are, so that no task is starved."""
MAX_SIGNAL = 0.25
"""Signal of the pass rate 1/2. No outlier among graded rewards counts for more."""
STRENGTH_GAINS = 1.05, 1.25
"""Gains at which the curriculum begins, and at which it has its full strength."""
STANDARD_ERRORS = 2.0
"""Half the width of the measured gain's confidence interval."""
MAX_REWARD_VARIANCE = 1.0
"""Greatest variance that a group counts with, so that no outlier decides the gain. A success and a failure have 0.5."""
GAIN_MEMORY = 2048
"""Number of groups after which the weight of one in the gain has decayed to 1/e."""


def preferences(stats: PromptStats, strata: Ints, exponent: float) -> Floats:
    """Return the curriculum weights at full strength [B], whose mean is 1 in each stratum. A success counts the same in
    every task, whatever its reward."""
    signal = np.minimum(stats.posterior.reward_variance() + (stats.grades.within if stats.grades else 0), MAX_SIGNAL)
    value, found = (signal / (stats.cost + stats.group_cost / 2) ** COST_POWER) ** exponent, np.empty(len(signal))
    for own in (strata == stratum for stratum in np.unique(strata)):
        floor = MIN_PREFERENCE + KEPT_SHARE * (signal[own] / signal[own].max()) ** exponent
        found[own] = floor + capped_shares(value[own], (1 - floor).sum(), MAX_PREFERENCE - floor)
    return found


def curriculum_weights(preferences: Floats, strength: float) -> Floats:
    """Return u [B]. A draw by it is a mixture of a uniform draw and a draw by the preferences."""
    return 1 + strength * (preferences - 1)


class DrawnGroup(NamedTuple):
    members: Sequence[Member]
    """Rollouts of the first round, whose number did not depend on their outcomes."""
    prior: tuple[float, float]
    sampling_prob: float
    preference: float

    def reward_variance(self, unit: float) -> float:
        """Return the sample variance of the rewards in this unit. For one rollout, it is estimated from the squared
        error of the predicted pass rate, without the part that the prior's uncertainty explains."""
        if (n := len(self.members)) == 1:
            a, b = self.prior
            return (self.members[0].accepted - a / (a + b)) ** 2 * (a + b) / (a + b + 1)
        rewards = [member.reward - self.members[0].reward for member in self.members]
        return max(sum([reward * reward for reward in rewards]) - sum(rewards) ** 2 / n, 0) / (n - 1) / unit


class CurriculumGain(msgspec.Struct):
    """Reward variance per token under the full curriculum, relative to uniform draws. Groups count by the inverse of
    their sampling probabilities, so the estimate holds at whatever strength they were drawn."""

    sums: list[float] = msgspec.field(default_factory=lambda: [0.0] * 7)
    """Discounted sums over groups, in the order in which `estimate` names them."""
    expected: float = 1.0
    """Gain that the estimates of the pass rates and lengths predict."""

    def expect(self, stats: PromptStats, preferences: Floats) -> None:
        variance, tokens = stats.reward_variance(), stats.cost
        self.expected = float(np.average(preferences, weights=variance) / np.average(preferences, weights=tokens))

    def observe(self, groups: Sequence[DrawnGroup], reward_unit: float) -> None:
        if not groups:
            return
        weight, preference = np.array([(1 / group.sampling_prob, group.preference) for group in groups]).T
        variance = weight * [min(group.reward_variance(reward_unit), MAX_REWARD_VARIANCE) for group in groups]
        tokens = weight * [max(group.members[0].tokens, 1) for group in groups]
        of_gain = variance.sum(), preference @ variance, tokens.sum(), preference @ tokens
        of_error = weight.sum(), weight @ (preference - 1) ** 2, variance @ variance
        decay = math.exp(-len(groups) / GAIN_MEMORY)
        self.sums = (np.multiply([decay] * 6 + [decay**2], self.sums) + np.array([*of_gain, *of_error])).tolist()

    def estimate(self) -> tuple[float, float]:
        """Return the gain, and the standard error that it would have if the preferences were arbitrary."""
        variance, preferred_variance, tokens, preferred_tokens, groups, preference_squares, variance_squares = self.sums
        if not variance_squares:
            return 1.0, math.inf
        gain = preferred_variance / variance * tokens / preferred_tokens
        return gain, math.sqrt(preference_squares / groups * variance_squares) / variance

    @property
    def plausible(self) -> float:
        """The expected gain, as far as the measurement allows it."""
        measured, error = self.estimate()
        return min(max(self.expected, measured - STANDARD_ERRORS * error), measured + STANDARD_ERRORS * error)

    @property
    def strength(self) -> float:
        """Strength of the curriculum, from 0 to 1. Preferred prompts crowd out others that the model has yet to learn,
        so it is 0 without a gain."""
        return round(float(np.interp(self.plausible, STRENGTH_GAINS, (0, 1))), 2)
