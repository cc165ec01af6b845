"""The curriculum of the adaptive rule: which prompts it prefers, and how strongly.

    signal      = E[p (1 - p)], plus the variance of graded rewards among successes and among failures
    preference  = the share that a prompt keeps + factor * (signal / tokens ** COST_POWER) ** exponent

`source_shares.py` limits what whole sources get of both terms. The strength is from 0 to 1, and follows the gain in
signal per token that the preferences are expected to have.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from gvm_stream.allocator.adaptive.source_shares import balanced, within_patience
from gvm_stream.allocator.adaptive.sources import SourceFacts
from gvm_stream.allocator.arrays import Floats, Ints
from gvm_stream.allocator.policies.base import PromptStats
from gvm_stream.allocator.selection.inclusion import capped_shares

LEARNABLE = 0.01
"""Pass rate down to which hard prompts keep their share."""
HARD_SHARE = 0.5
"""Greatest share of the other draws, and of their tokens, that they take for this."""
COST_POWER = 0.75
MIN_PREFERENCE, MAX_PREFERENCE = 0.02, 16.0
"""Bounds on the weight of a prompt, relative to the average one."""
KEPT_SHARE = 0.6
"""Weight that the prompts with the most signal keep however long their responses are, so that no task is starved."""
MAX_SIGNAL = 0.25
"""Signal of the pass rate 1/2. No outlier among graded rewards counts for more."""
STRENGTH_GAINS = 1.05, 1.25
"""Gains at which the curriculum begins, and at which it has its full strength."""


def preferences(stats: PromptStats, strata: Ints, exponent: float, labels: Sequence[SourceFacts] = ()) -> Floats:
    """Return the curriculum weights at full strength [B], whose mean is 1 in each stratum. A success counts the same in
    every task, whatever its reward."""
    signal, as_hard = _signal(stats, labels), _share_as_hard(stats, exponent)
    cost = stats.cost + stats.group_cost / 2
    value = (signal / cost**COST_POWER) ** exponent
    room_to_learn = signal * (1 - stats.posterior.mean())
    found = np.empty(len(signal))
    for own in (strata == stratum for stratum in np.unique(strata)):
        own_labels = [label.take(own) for label in labels]
        kept = MIN_PREFERENCE + KEPT_SHARE * (signal[own] / signal[own].max()) ** exponent

        for_hard = np.maximum(as_hard[own] - kept, 0)
        for label in own_labels:
            for_hard = within_patience(for_hard, label)
        price = np.maximum(cost[own] / np.average(cost[own], weights=value[own]), 1)
        most = HARD_SHARE * (1 - kept).sum()
        kept += for_hard * most / max(for_hard @ price, most)

        left, room = (1 - kept).sum(), MAX_PREFERENCE - kept
        by_value = capped_shares(value[own], left, room)
        for label in own_labels:
            by_value = capped_shares(balanced(by_value, room_to_learn[own], label), left, room)
        found[own] = kept + by_value
    return found


def curriculum_weights(preferences: Floats, strength: float) -> Floats:
    """Return u [B]. A draw by it is a mixture of a uniform draw and a draw by the preferences."""
    return 1 + strength * (preferences - 1)


def expected_gain(
    stats: PromptStats, preferences: Floats, reliability: float = 1.0, labels: Sequence[SourceFacts] = ()
) -> float:
    """Return the signal per token of a draw by these preferences, relative to a uniform draw. The preferences follow
    the errors of the estimates too, so differences in signal count only by their `reliability`, from 0 to 1."""
    signal = 1 + reliability * (np.average(preferences, weights=_signal(stats, labels)) - 1)
    return float(signal / np.average(preferences, weights=stats.cost))


def strength_at(gain: float) -> float:
    """Return the strength of the curriculum, from 0 to 1. Preferred prompts crowd out others that the model has yet to
    learn, so it is 0 without a gain."""
    return round(float(np.interp(gain, STRENGTH_GAINS, (0, 1))), 2)


def _signal(stats: PromptStats, labels: Sequence[SourceFacts]) -> Floats:
    """Among many dead sources, the estimates can take the prompts of a live one for all or nothing. It would then be
    drawn too seldom to correct them, so the mixed groups that it has had count at once."""
    variance, p = stats.posterior.reward_variance(), stats.posterior.mean()
    if labels:
        mixing = np.fmin.reduce([label.mixing for label in labels])
        variance = np.fmax(variance, np.minimum(mixing, 1) * p * (1 - p))
    return np.minimum(variance + (stats.grades.within if stats.grades else 0), MAX_SIGNAL)


def _share_as_hard(stats: PromptStats, exponent: float) -> Floats:
    """Return the least preferences [B] of hard prompts. Similar prompts that seldom succeed may need a skill of their
    own, so together they keep nearly their whole share, down to `LEARNABLE`. They divide it by their pass rates."""
    own, alike = stats.posterior.mean(), (stats.prior or stats.posterior).mean()
    together = ((1 - np.maximum(own, alike)) * np.minimum(alike / LEARNABLE, 1)) ** exponent
    return np.asarray(np.minimum(together * own / alike, MAX_PREFERENCE))
