"""The adaptive rule of journal revision 5, which 0a835b18 wrote. Later journals have their plans.

It serves only to replay journals of that revision. `journal.py` switches to it and back.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from msgspec.structs import astuple, replace

from gvm_stream.allocator.adaptive.baseline import PriorBaseline
from gvm_stream.allocator.adaptive.planner import AdaptivePlanner
from gvm_stream.allocator.arrays import Bools, Floats, Ints
from gvm_stream.allocator.objectives import Objective
from gvm_stream.allocator.open_group import OpenGroup
from gvm_stream.allocator.planner import GroupCoefficients
from gvm_stream.allocator.policies.base import PromptStats
from gvm_stream.allocator.selection.inclusion import capped_shares
from gvm_stream.allocator.statistics.reward_scale import RARE, RecentRewards
from gvm_stream.common.reward_signal import GroupRewards


class SecondRecentRewards(RecentRewards):
    def after(self, groups: Sequence[GroupRewards]) -> RecentRewards:
        return SecondRecentRewards(*astuple(replace(super().after(groups), graded=False)))


class RoundedBaseline(PriorBaseline, frozen=True):
    def endpoints(self, others: float) -> tuple[float, float]:
        low, high = super().endpoints(others)
        return low, 1 - 0.1 * (1 - high > self.offset * 0.1) if high > 0.9 else high


class SecondAdaptivePlanner(AdaptivePlanner):
    def coefficients(self, group: OpenGroup, outcomes: GroupRewards) -> GroupCoefficients:
        found = super().coefficients(group, outcomes)
        if not (found.weights and group.target_rule and group.target_rule.baseline):
            return found
        rounded = RoundedBaseline(*astuple(group.target_rule.baseline)).coefficients(*outcomes, found.weights)
        return found._replace(coefficients=rounded.tolist())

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

    def _runs_short(self, odds: Floats, places: int) -> bool:
        return False

    @property
    def _slack(self) -> float:
        return 0.0

    @property
    def _many_verdicts_missing(self) -> bool:
        return self.feedback.missing_share > RARE

    def _lacks_verdicts(self, prompts: Ints) -> Bools:
        return np.zeros(len(prompts), bool)
