"""Estimates of the scale of a run's rewards, and of their lower end.

Scales are quantiles over recent groups, so that an outlier changes nothing outside its own group. They move with a
shift or a positive factor of all rewards.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from heapq import nsmallest
from itertools import groupby
from statistics import fmean, median
from typing import NamedTuple

import msgspec

from gvm_stream.common.reward_signal import GroupRewards, RewardScale

TOLERANCE = 0.01
"""Share of the gap up to which rewards count as equal."""
WINDOW = 256
"""Number of recent groups that the scales are taken from."""
MIN_MIXED = 3
"""Number of groups with both outcomes whose median withstands an outlier."""
MIN_ALIKE = 8
"""Number of groups from which a batch with one outcome is not put down to chance."""
FLOOR_QUANTILE = 0.05
RECENT_REWARDS = 1024
"""Number of recent successes, and of recent failures, whose rewards are kept."""
RARE = 0.005
"""Share of the rollouts up to which odd rewards change nothing outside their own groups."""
RARE_AGAIN = RARE / 4
"""Share at which they count as rare again, so that the baseline does not switch back and forth."""
MAX_SCALE_RATIO = 4.0
"""Greatest ratio of the typical gap to the differences of rewards in the task with the smallest scale."""
NEIGHBOURS = 16
"""Number of recent groups that stand for the task of another group."""


class RewardLevels(NamedTuple):
    """What nearly all recent rewards have in common."""

    failure: float
    """Highest reward of a failure."""
    gap: float
    """Lowest reward of a success minus `failure`; 0 if they overlap, or one of them has not been seen."""
    binary: bool
    """True if all successes have one reward, and all failures another."""
    mean_gap: float
    """Mean reward of a success minus that of a failure."""

    @property
    def pass_or_fail(self) -> bool:
        """True if there are two rewards, and both have been seen."""
        return self.binary and self.gap > 0


class RecentRewards(msgspec.Struct):
    """Statistics of recent groups, from which the reward scales are estimated."""

    gaps: list[float | None] = []
    levels: list[tuple[bool, float]] = []
    """The first three different pairs of success and reward. Only states up to 0c76aed3 have them."""
    failures: list[tuple[float, int]] = []
    successes: list[tuple[float, int]] = []
    """Rewards of the newest successes, and likewise of failures, each with the number of its repetitions in a row."""
    spreads: list[float] = []
    """Highest minus lowest reward of the newest groups with both outcomes."""
    graded: bool = False
    """True if the rewards did not count as binary before the newest groups."""

    def after(self, groups: Sequence[GroupRewards]) -> RecentRewards:
        failures, successes = by_outcome = self._by_outcome()
        for group in groups:
            for reward, success in zip(*group, strict=True):
                by_outcome[success].append(reward)
        gaps = [group.gap for group in groups]
        spreads = [
            max(one.rewards) - min(one.rewards) for one, gap in zip(groups, gaps, strict=True) if gap is not None
        ]
        return RecentRewards(
            gaps=[*self.gaps, *gaps][-max(WINDOW, len(groups)) :],
            failures=_runs(failures[-RECENT_REWARDS:]),
            successes=_runs(successes[-RECENT_REWARDS:]),
            spreads=[*self.spreads, *spreads][-WINDOW:],
            graded=not self.usual().binary,
        )

    def usual(self) -> RewardLevels:
        """Return the levels of the rewards, without the share `RARE` at either end. Rare rewards count all the same if
        they show a much smaller gap, as the successes of a hard task with a small scale do."""
        failures, successes = by_outcome = self._by_outcome()
        ranges = _trimmed_ranges(by_outcome, RARE)
        binary = all(low == high for low, high in (_trimmed_ranges(by_outcome, RARE_AGAIN) if self.graded else ranges))
        failure, success = ranges[0][1], ranges[-1][0]
        if success <= failure:
            return RewardLevels(failure, 0.0, binary, 0.0)
        highest, lowest = max(r for r in failures if r < success), min(r for r in successes if r > failure)
        if MAX_SCALE_RATIO * (lowest - highest) < success - failure:
            failure, success, binary = highest, lowest, False
        return RewardLevels(failure, max(success - failure, 0.0), binary, fmean(successes) - fmean(failures))

    def scale(self, batch: Sequence[GroupRewards], min_mixed: int = MIN_MIXED) -> RewardScale:
        """Return the scale for a batch. One with only successes or only failures has no gap, so that a reward which
        rejects or accepts everything causes no update."""
        gaps, (_, gap, binary, _) = [gap for gap in self.gaps if gap is not None], self.usual()
        if not binary:
            gap = max(median(gaps), 0.0) if len(gaps) >= min_mixed else 0.0
            gap = min(gap, MAX_SCALE_RATIO * _low_end(self.spreads)) if self.spreads else gap
        alike = len({success for group in batch for success in group.successes}) == 1
        return RewardScale(0.0 if alike and (binary or len(batch) >= MIN_ALIKE) else gap, TOLERANCE * gap, binary)

    def _by_outcome(self) -> tuple[list[float], list[float]]:
        by_outcome = _repeated(self.failures), _repeated(self.successes)
        for success, reward in self.levels:
            by_outcome[success].append(reward)
        return by_outcome


class RewardFloor(msgspec.Struct):
    """The most that a stand-in reward may be, which is that of a truncated response or a failed episode.

    The lowest reward of its own group is not enough: beside good responses it would equal theirs, and so be worth more
    on average than a bad response. The floor is the lowest reward of all but a few groups. It never rises, so that
    stand-ins stay behind when the model has stopped giving bad responses.

    Tasks may differ in their scales. So a group gets a higher floor if the groups that are most like it, by their
    highest rewards, had no such low failures.
    """

    floor: float | None = None
    highest: float | None = None
    lowest_of_groups: list[float] = []
    mixed: list[tuple[float, float]] = []
    """Highest and lowest reward of the newest groups with both outcomes."""

    def add(self, real_rewards: Iterable[Sequence[float]]) -> None:
        """Count the real rewards of some groups."""
        if not (groups := [rewards for rewards in real_rewards if rewards]):
            return
        lowest = self.lowest_of_groups = [*self.lowest_of_groups, *map(min, groups)][-max(WINDOW, len(groups)) :]
        low, high = _low_end(lowest), -_low_end([-max(rewards) for rewards in groups])
        self.floor = low if self.floor is None else min(low, self.floor)
        self.highest = high if self.highest is None else max(high, self.highest)

    def add_mixed(self, groups: Iterable[GroupRewards]) -> None:
        """Note the real rewards of those groups that have both outcomes."""
        ranges = [(max(group.rewards), min(group.rewards)) for group in groups if group.gap is not None]
        self.mixed = [*self.mixed, *ranges][-WINDOW:]

    def lowered(self, stand_in: float, real_rewards: Sequence[float]) -> float:
        """Return the reward of a stand-in in a group with these real rewards."""
        if (floor := self.floor) is not None and real_rewards and len(self.mixed) >= NEIGHBOURS:
            best = max(real_rewards)
            alike = nsmallest(NEIGHBOURS, self.mixed, key=lambda group: abs(group[0] - best))
            floor = max(floor, min(lowest for _, lowest in alike))
        if floor is not None and stand_in > floor:
            # If all real rewards are the same, the floor is also the best one.
            stand_in = floor if self.floor != self.highest else 2 * floor - stand_in
        return min([stand_in, *real_rewards])


def _low_end(values: Sequence[float]) -> float:
    return sorted(values)[math.ceil(FLOOR_QUANTILE * (len(values) - 1))]


def _trimmed_ranges(by_outcome: Sequence[Sequence[float]], share: float) -> list[tuple[float, float]]:
    """Return the lowest and the highest reward of each outcome that has any, without this share at either end."""
    most, ranges = int(share * sum(map(len, by_outcome))), []
    for ordered in map(sorted, filter(None, by_outcome)):
        trimmed = min(math.ceil(share * len(ordered)), most, (len(ordered) - 1) // 2)
        ranges.append((ordered[trimmed], ordered[-1 - trimmed]))
    return ranges or [(0.0, 0.0)]


def _runs(values: Sequence[float]) -> list[tuple[float, int]]:
    return [(value, len([*run])) for value, run in groupby(values)]


def _repeated(runs: Iterable[tuple[float, int]]) -> list[float]:
    return [value for value, count in runs for _ in range(count)]
