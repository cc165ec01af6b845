"""The rules of earlier releases, for the replay of their journals.

Up to revision 5, a journal holds no plans, so it leads to the stored state only under the rules that it was written
with. The broker switches to the present rules with the entries `TrendsBegan` and `Upgraded`.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import NamedTuple, cast

import msgspec

from gvm_stream.allocator.adaptive.planner import AdaptivePlanner
from gvm_stream.allocator.online import OnlineAllocator
from gvm_stream.allocator.published.planner import PolicyPlanner
from gvm_stream.allocator.published.selection import Dapo
from gvm_stream.allocator.statistics.reward_scale import RecentRewards
from gvm_stream.allocator.types import (
    Scored,
)
from gvm_stream.compat.first_rule import FirstAdaptivePlanner, FirstRecentRewards
from gvm_stream.compat.second_rule import SecondAdaptivePlanner, SecondRecentRewards
from gvm_stream.estimators.advantages import PosteriorBaseline
from gvm_stream.methods import Methods

_RULES: list[tuple[type[AdaptivePlanner], type[RecentRewards]]] = [
    (FirstAdaptivePlanner, FirstRecentRewards),
    (SecondAdaptivePlanner, SecondRecentRewards),
    (AdaptivePlanner, RecentRewards),
]


class JournalRules(NamedTuple):
    """Replay rules that differ between the revisions of the journal. The defaults are the present rules."""

    counts_judge_cost: bool = True
    """The highest cost of a rollout includes that of its judge."""
    temporary_quarantine: bool = True
    flaky_reserves_places: bool = True
    groups_change_measure: bool = True
    """Held-out scores start over if a reward turns out to compare responses after some were judged alone."""
    prior_from_part: bool = False
    """The first evaluation gives the prior even if it is incomplete."""
    reward_scale: bool = True
    """The allocator counts signal as the learner does, and stand-in rewards have a floor."""
    controls_meet_target: bool = True
    """Under the budget `variance`, control groups have the size that meets the target."""
    corrected_rule: bool = True
    """The adaptive rule and the scales of rewards are not those of `first_rule.py`."""
    recorded_plans: bool = True
    """They are not those of `second_rule.py` either, and learned estimates have offsets by label."""
    sets_rows_aside: bool = True
    """Rows that can never be scored are quarantined."""

    def configure(self, allocator: OnlineAllocator, methods: Methods) -> None:
        allocator.estimates.max_tokens = methods.max_cost if self.counts_judge_cost else methods.max_sampling_cost
        allocator.prompts.readmission.temporary = self.temporary_quarantine
        planner, advantage = allocator.planner, methods.advantage
        planner.uses_reward_scale = self.reward_scale
        settings = allocator.settings
        sized = self.controls_meet_target or settings.variance_target
        planner.control_rollouts = settings.control_rollouts if sized else settings.budget.rollouts
        planner.floors_by_task = self.corrected_rule
        rule, rewards = _RULES[self.corrected_rule + self.recorded_plans]
        planner.recent_rewards = rewards(*msgspec.structs.astuple(planner.recent_rewards))
        if isinstance(planner, AdaptivePlanner):  # the scheduler and the monitor hold this object, too
            planner.__class__ = rule
        if settings.learns:
            allocator.estimates.population.calibrated = self.recorded_plans
        if isinstance(planner, PolicyPlanner):
            by_prior = self.reward_scale and isinstance(advantage, PosteriorBaseline)
            planner.signal_threshold = cast("PosteriorBaseline", advantage).threshold if by_prior else math.inf


def rules_of(revision: int) -> JournalRules:
    """Return the rules of a revision. Journals up to 14a68be have revision 0, those of 079d087b 1, those of
    0c76aed3 4, those of 0a835b18 5, and those of 2411fc60 6."""
    if revision >= 1:
        return JournalRules(
            reward_scale=revision >= 2,
            controls_meet_target=revision >= 3,
            corrected_rule=revision >= 5,
            recorded_plans=revision >= 6,
            sets_rows_aside=revision >= 7,
        )
    return JournalRules(
        counts_judge_cost=False,
        temporary_quarantine=False,
        flaky_reserves_places=False,
        groups_change_measure=False,
        prior_from_part=True,
        reward_scale=False,
        controls_meet_target=False,
        corrected_rule=False,
        recorded_plans=False,
        sets_rows_aside=False,
    )


def end_permanent_quarantine(allocator: OnlineAllocator) -> None:
    """Schedule the readmission of the prompts that revision 0 has quarantined forever."""
    allocator.prompts.readmission.left = dict.fromkeys(sorted(allocator.prompts.quarantined), 1)


def follow_trends(allocator: OnlineAllocator, trends: bool) -> None:
    """Say whether learned estimates follow trends, which they did not up to 569f97a."""
    if allocator.settings.learns:
        allocator.estimates.population.trends = trends


def pause_rewards_if_unstated(allocator: OnlineAllocator, outcome: Scored) -> None:
    """Journals that state no success were planned by acceptance rates alone, and must be repeated so."""
    allocator.estimates.rewards.paused = outcome.success is None


def needs_snapshot(allocator: OnlineAllocator) -> bool:
    """Return whether a run must save a snapshot at its start, by which `policy_as_written` tells its release."""
    return isinstance(allocator.planner.policy, Dapo)


@contextmanager
def policy_as_written(allocator: OnlineAllocator, snapshot: Mapping[str, object]) -> Iterator[None]:
    """Inside the block, plan as the release that saved `snapshot`. Up to 569f97a, `dapo` compared rewards."""
    policy = allocator.planner.policy
    if isinstance(policy, Dapo) and "length" not in snapshot:
        allocator.planner.policy = msgspec.structs.replace(policy, metric="reward")
    try:
        yield
    finally:
        allocator.planner.policy = policy
