"""The adaptive rule of journal revision 5, which 0a835b18 wrote. Later journals have their plans.

It serves only to replay journals of that revision. `replay.py` switches to it and back.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from msgspec.structs import astuple, replace

from gvm_stream.allocator.adaptive.planner import AdaptivePlanner
from gvm_stream.allocator.arrays import Floats, Ints
from gvm_stream.allocator.objectives import Objective
from gvm_stream.allocator.policies.base import PromptStats
from gvm_stream.allocator.selection.inclusion import capped_shares
from gvm_stream.allocator.statistics.reward_scale import RARE, RecentRewards
from gvm_stream.reward_signal import GroupRewards


class SecondRecentRewards(RecentRewards):
    def after(self, groups: Sequence[GroupRewards]) -> RecentRewards:
        return SecondRecentRewards(*astuple(replace(super().after(groups), graded=False)))


class SecondAdaptivePlanner(AdaptivePlanner):
    @property
    def objective(self) -> Objective:
        return self.settings.objective

    def _preferences(self, stats: PromptStats, strata: Ints) -> Floats:
        signal = np.minimum(stats.posterior.reward_variance() + (stats.grades.within if stats.grades else 0), 0.25)
        exponent, found = self.policy.curriculum, np.empty(len(signal))
        value = (signal / (stats.cost + stats.group_cost / 2) ** 0.75) ** exponent
        for own in (strata == stratum for stratum in np.unique(strata)):
            floor = 0.02 + 0.6 * (signal[own] / signal[own].max()) ** exponent
            found[own] = floor + capped_shares(value[own], (1 - floor).sum(), 16 - floor)
        return found

    def _expected_gain(self, stats: PromptStats, preferences: Floats) -> float:
        signal = np.minimum(stats.posterior.reward_variance() + (stats.grades.within if stats.grades else 0), 0.25)
        return float(np.average(preferences, weights=signal) / np.average(preferences, weights=stats.cost))

    @property
    def _lacks_verdicts(self) -> bool:
        return self.feedback.missing_share > RARE
