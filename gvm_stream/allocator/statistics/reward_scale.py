"""Estimates of the scale of a run's rewards, and of their lower end.

Scales are quantiles over recent groups, so that an outlier changes nothing outside its own group. They move with a
shift or a positive factor of all rewards.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from itertools import chain
from operator import itemgetter
from statistics import median

import msgspec

from gvm_stream.reward_signal import GroupRewards, RewardScale

TOLERANCE = 0.01
"""Share of the gap up to which rewards count as equal."""
WINDOW = 256
"""Number of recent groups that the scales are taken from."""
MIN_MIXED = 3
"""Number of groups with both outcomes whose median withstands an outlier."""
MIN_ALIKE = 8
"""Number of groups from which a batch with one outcome is not put down to chance."""
FLOOR_QUANTILE = 0.05


class RecentRewards(msgspec.Struct):
    """Statistics of recent groups, from which the reward scales are estimated."""

    gaps: list[float | None] = []
    levels: list[tuple[bool, float]] = []
    """The first three different pairs of success and reward."""

    @property
    def failure(self) -> float:
        """Reward of the first failure; that of the first success if nothing has failed, or else 0."""
        return next((reward for _, reward in sorted(self.levels, key=itemgetter(0))), 0.0)

    def after(self, groups: Sequence[GroupRewards]) -> RecentRewards:
        pairs = chain.from_iterable(zip(group.successes, group.rewards, strict=True) for group in groups)
        gaps = [*self.gaps, *(group.gap for group in groups)][-max(WINDOW, len(groups)) :]
        return RecentRewards(gaps, [*dict.fromkeys(chain(self.levels, pairs))][:3])

    def scale(self, batch: Sequence[GroupRewards], min_mixed: int = MIN_MIXED) -> RewardScale:
        """Return the scale for a batch. One with only successes or only failures has no gap, so that a reward which
        rejects or accepts everything causes no update."""
        gaps, binary = [gap for gap in self.gaps if gap is not None], len(self.levels) <= 2
        if binary and len(by_outcome := dict(self.levels)) == 2:
            gap = max(by_outcome[True] - by_outcome[False], 0.0)
        else:
            gap = max(median(gaps), 0.0) if len(gaps) >= min_mixed else 0.0
        alike = len({success for group in batch for success in group.successes}) == 1
        return RewardScale(0.0 if alike and (binary or len(batch) >= MIN_ALIKE) else gap, TOLERANCE * gap, binary)


class RewardFloor(msgspec.Struct):
    """The most that a stand-in reward may be, which is that of a truncated response or a failed episode.

    The lowest reward of its own group is not enough: beside good responses it would equal theirs, and so be worth more
    on average than a bad response. The floor is the lowest reward of all but a few groups. It never rises, so that
    stand-ins stay behind when the model has stopped giving bad responses.
    """

    floor: float | None = None
    highest: float | None = None
    lowest_of_groups: list[float] = []

    def add(self, real_rewards: Iterable[Sequence[float]]) -> None:
        """Count the real rewards of some groups."""
        if not (groups := [rewards for rewards in real_rewards if rewards]):
            return
        lowest = self.lowest_of_groups = [*self.lowest_of_groups, *map(min, groups)][-max(WINDOW, len(groups)) :]
        low, high = _low_end(lowest), -_low_end([-max(rewards) for rewards in groups])
        self.floor = low if self.floor is None else min(low, self.floor)
        self.highest = high if self.highest is None else max(high, self.highest)

    def lowered(self, stand_in: float, real_rewards: Iterable[float]) -> float:
        """Return the reward of a stand-in in a group with these real rewards."""
        if self.floor is not None and stand_in > self.floor:
            # If all real rewards are the same, the floor is also the best one.
            stand_in = self.floor if self.floor != self.highest else 2 * self.floor - stand_in
        return min([stand_in, *real_rewards])


def _low_end(values: Sequence[float]) -> float:
    return sorted(values)[math.ceil(FLOOR_QUANTILE * (len(values) - 1))]
