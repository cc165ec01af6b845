"""The curriculum of the adaptive rule: which prompts it prefers, and how strongly.

    signal      = E[p (1 - p)], plus the variance of graded rewards among successes and among failures
    preference  ~ (signal / tokens ** COST_POWER) ** exponent, above a floor, and with the mean 1

The strength is from 0 to 1, and follows the gain in signal per token that the estimates predict for the preferences.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from gvm_stream.allocator.arrays import Floats, Ints
from gvm_stream.allocator.selection.inclusion import capped_shares

if TYPE_CHECKING:  # `policies` imports the rule, to register it
    from gvm_stream.allocator.policies.base import PromptStats

COST_POWER = 0.75
MIN_PREFERENCE, MAX_PREFERENCE = 0.02, 16.0
"""Bounds on the weight of a prompt, relative to the average one."""
KEPT_SHARE = 0.6
"""Weight that the prompts with the most signal keep however long their responses are, so that no task is starved."""
MAX_SIGNAL = 0.25
"""Signal of the pass rate 1/2. No outlier among graded rewards counts for more."""
STRENGTH_GAINS = 1.05, 1.25
"""Gains at which the curriculum begins, and at which it has its full strength."""


def preferences(stats: PromptStats, strata: Ints, exponent: float) -> Floats:
    """Return the curriculum weights at full strength [B], whose mean is 1 in each stratum. A success counts the same in
    every task, whatever its reward."""
    signal = _signal(stats)
    value, found = (signal / (stats.cost + stats.group_cost / 2) ** COST_POWER) ** exponent, np.empty(len(signal))
    for own in (strata == stratum for stratum in np.unique(strata)):
        floor = MIN_PREFERENCE + KEPT_SHARE * (signal[own] / signal[own].max()) ** exponent
        found[own] = floor + capped_shares(value[own], (1 - floor).sum(), MAX_PREFERENCE - floor)
    return found


def curriculum_weights(preferences: Floats, strength: float) -> Floats:
    """Return u [B]. A draw by it is a mixture of a uniform draw and a draw by the preferences."""
    return 1 + strength * (preferences - 1)


def expected_gain(stats: PromptStats, preferences: Floats) -> float:
    """Return the signal per token of a draw by these preferences, relative to a uniform draw."""
    return float(np.average(preferences, weights=_signal(stats)) / np.average(preferences, weights=stats.cost))


def strength_at(gain: float) -> float:
    """Return the strength of the curriculum, from 0 to 1. Preferred prompts crowd out others that the model has yet to
    learn, so it is 0 without a gain."""
    return round(float(np.interp(gain, STRENGTH_GAINS, (0, 1))), 2)


def _signal(stats: PromptStats) -> Floats:
    return np.minimum(stats.posterior.reward_variance() + (stats.grades.within if stats.grades else 0), MAX_SIGNAL)
