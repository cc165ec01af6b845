"""The curriculum of the adaptive rule: which prompts it prefers, and how strongly.

    signal      = E[p (1 - p)], plus the variance of graded rewards among successes and among failures
    preference  = the share that a prompt keeps + factor * (signal / tokens ** COST_POWER) ** exponent

The strength is from 0 to 1, and follows the gain in signal per token that the preferences are expected to have.
"""

from __future__ import annotations

import numpy as np

from gvm_stream.allocator.arrays import Floats, Ints
from gvm_stream.allocator.policies.base import PromptStats
from gvm_stream.allocator.selection.inclusion import capped_shares

LEARNABLE = 0.01
"""Pass rate down to which hard prompts keep their share. An estimate gets there after about a hundred failures."""
HARD_SHARE = 0.5
"""Greatest share of the other draws that they take for this."""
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
    signal, as_hard = _signal(stats), _share_as_hard(stats, exponent)
    value, found = (signal / (stats.cost + stats.group_cost / 2) ** COST_POWER) ** exponent, np.empty(len(signal))
    for own in (strata == stratum for stratum in np.unique(strata)):
        kept = MIN_PREFERENCE + KEPT_SHARE * (signal[own] / signal[own].max()) ** exponent
        more, most = np.maximum(as_hard[own] - kept, 0), HARD_SHARE * (1 - kept).sum()
        kept += more * most / max(more.sum(), most)
        found[own] = kept + capped_shares(value[own], (1 - kept).sum(), MAX_PREFERENCE - kept)
    return found


def curriculum_weights(preferences: Floats, strength: float) -> Floats:
    """Return u [B]. A draw by it is a mixture of a uniform draw and a draw by the preferences."""
    return 1 + strength * (preferences - 1)


def expected_gain(stats: PromptStats, preferences: Floats, reliability: float = 1.0) -> float:
    """Return the signal per token of a draw by these preferences, relative to a uniform draw. The preferences follow
    the errors of the estimates too, so differences in signal count only by their `reliability`, from 0 to 1."""
    signal = 1 + reliability * (np.average(preferences, weights=_signal(stats)) - 1)
    return float(signal / np.average(preferences, weights=stats.cost))


def strength_at(gain: float) -> float:
    """Return the strength of the curriculum, from 0 to 1. Preferred prompts crowd out others that the model has yet to
    learn, so it is 0 without a gain."""
    return round(float(np.interp(gain, STRENGTH_GAINS, (0, 1))), 2)


def _signal(stats: PromptStats) -> Floats:
    return np.minimum(stats.posterior.reward_variance() + (stats.grades.within if stats.grades else 0), MAX_SIGNAL)


def _share_as_hard(stats: PromptStats, exponent: float) -> Floats:
    """Return the least preferences [B] of hard prompts. Similar prompts that seldom succeed may need a skill of their
    own, so together they keep nearly their whole share, down to `LEARNABLE`. They divide it by their pass rates."""
    own, alike = stats.posterior.mean(), (stats.prior or stats.posterior).mean()
    together = ((1 - np.maximum(own, alike)) * np.minimum(alike / LEARNABLE, 1)) ** exponent
    return np.asarray(np.minimum(together * own / alike, MAX_PREFERENCE))
