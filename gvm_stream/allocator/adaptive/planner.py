"""Applies the adaptive rule, whose formulas are in `rule.py`. A batch is planned in five steps:

1. Take the next prompts of the epoch as candidates, and estimate the gradient variance V and the cost c of each.
2. Choose the scale, and with it the rollouts n = scale * sqrt(V / c) of each candidate and the number of prompts.
3. Draw the prompts in proportion to curriculum weight * min(n, 1). Importance weights undo the second factor.
   If the preferred prompts run short, they get larger groups (`short_pool.py`).
4. Give each prompt a `TargetRule`, which stops its sampling. That of a control group has a fixed size.
5. Give it a `Subsampling` too, if training costs time. `group_plans.py` has the last two steps.
"""

from __future__ import annotations

import logging
import math
import warnings
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Literal

import msgspec
import numpy as np

from gvm_stream.allocator.adaptive.baseline import norm_ratios, sensitivity
from gvm_stream.allocator.adaptive.curriculum import curriculum_weights, expected_gain, strength_at
from gvm_stream.allocator.adaptive.dead_reward import with_leave_one_out
from gvm_stream.allocator.adaptive.exact_total import affordable, with_total
from gvm_stream.allocator.adaptive.feedback import RuleFeedback
from gvm_stream.allocator.adaptive.group_plans import GroupPlans
from gvm_stream.allocator.adaptive.missing_verdicts import GroupVerdicts
from gvm_stream.allocator.adaptive.rounds import coefficients_at_target, next_round, with_progress
from gvm_stream.allocator.adaptive.rule import SLACK, Adaptive, Candidates, Forecast
from gvm_stream.allocator.adaptive.short_pool import different_prompts, runs_short, size_factors
from gvm_stream.allocator.adaptive.sources import SourceFacts, Sources, sources_of
from gvm_stream.allocator.adaptive.subsampling import WorkSums
from gvm_stream.allocator.adaptive.variance import PromptEvidence
from gvm_stream.allocator.arrays import Bools, Floats, Ints
from gvm_stream.allocator.coefficients import rloo
from gvm_stream.allocator.costs import TimeModel
from gvm_stream.allocator.estimates.table import Estimates
from gvm_stream.allocator.objectives import Objective, Own, Power
from gvm_stream.allocator.open_group import Missing, OpenBatch, OpenGroup, PlannedGroup
from gvm_stream.allocator.planner import PRIOR_SAMPLE, Decision, GroupCoefficients, GroupPlanner, OpenWork
from gvm_stream.allocator.policies.base import Policy, PromptStats
from gvm_stream.allocator.prompts import Prompts
from gvm_stream.allocator.selection.draw import SELECTION_STREAM, Selection
from gvm_stream.allocator.selection.states import SOLVED, prompt_states
from gvm_stream.allocator.settings import Settings
from gvm_stream.allocator.statistics.grades import Grades
from gvm_stream.allocator.statistics.reward_scale import RewardLevels
from gvm_stream.allocator.statistics.sampling_variance import GroupVariance
from gvm_stream.allocator.types import ClosedGroup
from gvm_stream.common.reward_signal import GroupRewards

log = logging.getLogger(__name__)

OBJECTIVE = Power(a=0.5, cap=2.0)
"""Default objective with a curriculum: the mean of sqrt(p), in which a rare success counts more than a frequent one."""
PASS_OR_FAIL = "comes from the estimated pass rate, because the rewards have two values"
MIN_REWARD_VARIANCE = 0.01
"""Mean of p (1 - p) below which a given target refers to a pool with this mean. Equal groups have next to no variance
on solved prompts, and half of that is not worth twice the rollouts."""
MAX_GRADE_RATIO = 2.0
"""Greatest factor by which a prompt's variance of graded rewards counts as larger or smaller than the usual one. A few
groups cannot tell a noisy prompt from one that has happened to get an outlier."""
MAX_CALIBRATION = 4.0
"""Greatest factor by which measurements change the variance that the log-probs predict."""
GAIN_STREAM = 6
"""Number of the random stream that picks the prompts from which the curriculum's gain is predicted."""

Draw = Callable[[Floats, int, float], Selection]
"""Draws from the candidates, given their odds, the number of prompts that the rule wants, and the share of controls."""


class AdaptivePlanner(GroupPlanner):
    policy: Adaptive

    def __init__(self, settings: Settings, estimates: Estimates, seed: int, policy: Policy | None = None) -> None:
        super().__init__(settings, estimates, seed, policy)
        self.feedback = RuleFeedback()
        self.exact_total: tuple[int, int] | None = None
        """Number of rollouts in every batch, and the unit of its group sizes, if a trainer sets them."""
        self.leave_one_out = False
        """True for a trainer that cannot use the estimated pass rate as the baseline."""
        self._whole_groups = False
        self._baseline_in_words = PASS_OR_FAIL
        if self.capabilities.picks_prompts:
            warnings.warn(f"policy {settings.policy!r} draws its prompts: `select` has no effect", stacklevel=4)

    def plan_batch(
        self,
        prompts: Prompts,
        step: int,
        version: int,
        busy: Callable[[int], bool],
        exclude: frozenset[int] = frozenset(),
    ) -> list[PlannedGroup]:
        self.expect_gain(prompts, version)
        wanted = self.draw.candidates_for(self.feedback.prompts or self.settings.prompts_per_step)
        positions = np.array(prompts.next(wanted, version, busy, exclude), int)
        if not len(positions):
            return []
        rng = self.rng(step, SELECTION_STREAM, len(exclude))
        stats = self.prompt_stats(positions, version, rng, step)
        strata, shares = prompts.strata.of(positions)

        def draw(odds: Floats, count: int, control_share: float) -> Selection:
            return self.draw_by_odds(
                stats, odds, count=count, control_share=control_share, strata=strata, shares=shares
            )

        groups = self.plan_groups(stats, strata, draw, may_shrink=self.capabilities.sets_prompt_count)
        if not self.exact_total:
            return groups
        total, unit = self.exact_total
        groups = affordable(groups, total=total, unit=unit, largest=stats.max_rollouts, rng=rng)
        return with_total(groups, total=total, unit=unit, limits=(stats.min_rollouts, stats.max_rollouts), rng=rng)

    def draw_by_odds(
        self, stats: PromptStats, odds: Floats, *, count: int, control_share: float, strata: Ints, shares: Floats | None
    ) -> Selection:
        """Draw `count` candidates in proportion to their odds, as `CandidateDraw.select` does."""

        def scores_of(stratum: Ints) -> Floats:
            return np.asarray(odds[stratum] / odds[stratum].max())

        drawn = self.draw.select(scores_of, count, strata, shares, control_share, stats.rng)
        self.count_skipped(drawn, stats, offered=len(odds))
        return drawn

    def count_skipped(self, drawn: Selection, stats: PromptStats, offered: int) -> None:
        """Count the tokens that are saved on those of the first `offered` candidates that were not drawn."""
        states = prompt_states(stats.posterior, stats.groups, stats.grades)
        self.draw.count_skipped(drawn, states[:offered], stats.cost[:offered])

    def plan_groups(
        self, stats: PromptStats, strata: Ints, draw: Draw, *, may_skip: bool = True, may_shrink: bool = False
    ) -> list[PlannedGroup]:
        """Return the groups of the candidates that `draw` takes.

        Args:
            stats: Estimates of the candidates.
            strata: The stratum of each candidate.
            draw: Chooses among them. It may take another number than the rule wants.
            may_skip: False to give the sizes and weights of a batch that has every candidate, and no control group.
            may_shrink: True to take fewer prompts if the preferred ones run short.
        """
        evidence = self.evidence(stats)
        candidates = self.candidates(stats, evidence, strata)
        if not may_skip:
            candidates = candidates._replace(strength=0.0, max_weight=1.0)

        forecast = candidates.forecast()
        scale, count = self._scale_and_count(forecast, stats)
        mean_size = forecast.size_at(scale)

        odds = candidates.odds(scale)
        control_share = self.control_share if may_skip and stats.max_rollouts > 1 else 0.0
        places = min(count, len(odds))
        if may_shrink and self._runs_short(odds, places):
            # Fewer prompts share the rollouts of all places.
            count = max(different_prompts(odds, places), self._fewest_prompts(stats))
            drawn = draw(odds, count, control_share)
            ran_short = True
        else:
            drawn = draw(odds, count, control_share)
            places = len(drawn.indices)
            ran_short = may_skip and self._runs_short(odds, places - drawn.controls)
        factors = size_factors(candidates, scale, drawn, total=places * mean_size) if ran_short else np.ones(places)

        control_size = mean_size if self.capabilities.sets_prompt_count else self.control_rollouts
        plans = GroupPlans(
            stats=stats,
            evidence=evidence,
            slopes=self.feedback.model.slopes,
            scale=scale,
            curriculum=candidates.curriculum,
            keep_probs=candidates.keep_probs(scale),
            min_rollouts=candidates.min_rollouts,
            between_prompts=self.policy.between_prompts(stats),
            in_rounds=self.capabilities.design == "sequential",
            slack=self._slack,
            control_size=max(control_size, 2),  # it stands for a leave-one-out group
            control_share=control_share if self.capabilities.curriculum else 0.0,
            rewards=self.reward_levels(),
            norm_ratios=norm_ratios(stats),
            lacks_verdicts=self._lacks_verdicts(stats.prompts),
            token_price=self._token_price(stats),
        )
        return [
            plans.of(
                candidate,
                sampling_prob=float(drawn.sampling_probs[place]),
                drawn_uniformly=place < drawn.controls,
                size_factor=float(factors[place]),
            )
            for place, candidate in enumerate(drawn.indices.tolist())
        ]

    def _runs_short(self, odds: Floats, places: int) -> bool:
        """Return whether the preferred prompts are too few. It is False under a given target, whose feedback on the
        variance sets the sizes instead."""
        return not self.settings.variance_target and runs_short(odds, places)

    def _fewest_prompts(self, stats: PromptStats) -> int:
        """Return the least number of groups with which a batch can have the trainer's number of rollouts."""
        if not self.exact_total:
            return 1
        total, _ = self.exact_total
        return math.ceil(total / stats.max_rollouts)

    def _time(self, stats: PromptStats) -> TimeModel | None:
        given = self.policy.given_costs()
        return self.time_model(given) if given else stats.time

    def _token_price(self, stats: PromptStats) -> float:
        time = self._time(stats)
        return self.feedback.work.price(time) if time else 0.0

    def _prompt_costs(self, stats: PromptStats) -> Floats:
        """Return the cost of each group before its first rollout, in generated tokens."""
        time = self._time(stats)
        token_cost = self.feedback.work.prompt_token_cost(time) if time else 0.0
        return np.maximum(stats.group_cost, token_cost * stats.prompt_tokens)

    @property
    def objective(self) -> Objective:
        given = self.settings.objective
        return OBJECTIVE if self.policy.curriculum and given == Own() else given

    def reward_levels(self) -> RewardLevels:
        """Return the rewards that the baseline may count on. Without a gap, it is the mean of the others."""
        levels = self.recent_rewards.usual()
        if self.leave_one_out or self._many_verdicts_missing:
            return levels._replace(gap=0.0, binary=False)
        return levels

    def evidence(self, stats: PromptStats) -> list[PromptEvidence]:
        if stats.grades:
            gap, within = self.estimates.rewards.pooled()
            bounded = Grades(
                gap=stats.grades.gap.clip(gap / MAX_GRADE_RATIO, gap * MAX_GRADE_RATIO),
                within=stats.grades.within.clip(within / MAX_GRADE_RATIO, within * MAX_GRADE_RATIO),
            )
            stats = replace(stats, grades=bounded)
        return self.feedback.evidence(stats, self.estimates)

    def candidates(self, stats: PromptStats, evidence: Sequence[PromptEvidence], strata: Ints) -> Candidates:
        """Return the estimates of these prompts that the rule needs."""
        levels = self.reward_levels()
        has_verdicts = ~self._lacks_verdicts(stats.prompts)
        # Unless the estimated pass rate is the whole baseline, a rollout needs a second one to be compared with.
        may_be_single = has_verdicts & (levels.pass_or_fail and not self._whole_groups)
        min_rollouts = np.maximum(stats.min_rollouts, np.where(may_be_single, 1, 2))
        candidates = Candidates(
            variance=stats.weight**2 * self.feedback.model.predict(evidence),
            cost=stats.cost,
            prompt_cost=self._prompt_costs(stats),
            prior_strength=np.array([prompt.a + prompt.b for prompt in evidence]),
            prior_share=np.where(has_verdicts, self._share_of_gap(stats, levels), 0.0),
            sensitivity=sensitivity(pass_rate=stats.posterior.mean(), norm_ratio=norm_ratios(stats)),
            preference=self._preferences(self._without_odd_rewards(stats), strata),
            strength=self._strength,
            min_rollouts=np.minimum(min_rollouts, stats.max_rollouts),
            max_rollouts=stats.max_rollouts,
        )
        if self.capabilities.sets_prompt_count and self.feedback.rollouts:
            return candidates.with_good_baselines()
        return candidates

    def _share_of_gap(self, stats: PromptStats, levels: RewardLevels) -> Floats | float:
        """Return the share of each prompt's reward variance that the gap between successes and failures explains."""
        if levels.binary:
            return 1.0
        success_variance = stats.posterior.reward_variance()
        unit = self.estimates.rewards.unit or 1
        reward_variance = np.maximum(unit * stats.reward_variance(), levels.mean_gap**2 * success_variance)
        return np.asarray(levels.gap**2 * success_variance / reward_variance)

    def _without_odd_rewards(self, stats: PromptStats) -> PromptStats:
        """Return the estimates for the curriculum, in which rare odd rewards do not count as signal."""
        return replace(stats, grades=None) if self.reward_levels().binary else stats

    def _preferences(self, stats: PromptStats, strata: Ints) -> Floats:
        return self.policy.preferences(stats, strata, self._labels(stats.prompts))

    def _labels(self, prompts: Ints) -> list[SourceFacts]:
        return [self.feedback.sources.of(sources) for sources in self._sources(prompts)]

    def _sources(self, prompts: Ints) -> list[Sources]:
        return sources_of(self.estimates.population.design, prompts) if self.settings.learns else []

    def _expected_gain(self, stats: PromptStats, preferences: Floats) -> float:
        return expected_gain(stats, preferences, self.feedback.curriculum.reliability, self._labels(stats.prompts))

    @property
    def _many_verdicts_missing(self) -> bool:
        return self.feedback.verdicts.widespread

    def _lacks_verdicts(self, prompts: Ints) -> Bools:
        return self.feedback.verdicts.of(prompts)

    @property
    def _slack(self) -> float:
        return 0.0 if self.settings.variance_target else SLACK

    @property
    def _strength(self) -> float:
        return strength_at(self.feedback.curriculum.expected)

    def _scale_and_count(self, forecast: Forecast, stats: PromptStats) -> tuple[float, int]:
        """Return the scale of the rule and the number of prompts in the batch, and set `relative_target`."""
        count = self.settings.prompts_per_step
        if self.settings.variance_target:
            return self._scale_for_target(self.settings.variance_target, forecast, stats), count
        # Groups end larger or smaller than they are planned, which the plan allows for.
        rollouts = count * self.settings.budget.rollouts / self.feedback.overrun
        if self.capabilities.sets_prompt_count:
            scale, count = self._best_scale_and_count(rollouts, forecast, stats)
            self.feedback.prompts = count
        else:
            scale = forecast.scale_for_size(rollouts / count)
        self.relative_target = math.exp(self.feedback.correction) * forecast.variance_at(scale) / self._target_unit
        return scale, count

    def _scale_for_target(self, target: float, forecast: Forecast, stats: PromptStats) -> float:
        """Return the scale that meets a given target, and set `relative_target`."""
        reward_variance = float(stats.reward_variance().mean())
        target *= max(1.0, MIN_REWARD_VARIANCE / reward_variance)
        self.relative_target = target / self.feedback.calibration
        variance = self.relative_target * self._target_unit / math.exp(self.feedback.correction)
        return forecast.scale_for_variance(variance)

    def _best_scale_and_count(self, rollouts: float, forecast: Forecast, stats: PromptStats) -> tuple[float, int]:
        """Return the scale with the least variance for its tokens, and the number of prompts that share `rollouts`."""
        scale = forecast.best_scale()
        count = max(self._fewest_prompts(stats), round(rollouts / forecast.size_at(scale)))
        if count > len(stats.prompts):  # larger groups stand in for further prompts, unless these are solved
            unsolved = prompt_states(stats.posterior, stats.groups, stats.grades) != SOLVED
            mean_size = unsolved.mean() * rollouts / len(unsolved)
            scale = max(scale, forecast.scale_for_size(mean_size))
        return scale, count

    @property
    def _target_unit(self) -> float:
        """`Forecast.variance` of the equal leave-one-out groups that a target refers to."""
        return 1 / (self.settings.reference_rollouts - 1)

    def expect_gain(self, prompts: Prompts, version: int) -> None:
        """Predict the curriculum's gain from the estimates, which show it long before it can be measured."""
        size = prompts.pool_size
        if not (self.policy.curriculum and size):
            return
        sample = prompts.in_pool(self.rng(0, GAIN_STREAM).choice(size, min(size, PRIOR_SAMPLE), replace=False))
        stats = self._without_odd_rewards(self.prompt_stats(sample, version))
        strata, _ = prompts.strata.of(sample)
        preferences = self._preferences(stats, strata)
        self.feedback.curriculum.expected = self._expected_gain(stats, preferences)
        weights = curriculum_weights(preferences, self._strength)
        self.draw.expect(weights / weights.max())

    def advance(self, group: OpenGroup, work: OpenWork) -> Sequence[Decision]:
        return () if group.unfinished else (next_round(group),)

    def coefficients(self, group: OpenGroup, outcomes: GroupRewards) -> GroupCoefficients:
        found = coefficients_at_target(group, outcomes)
        return found or GroupCoefficients(rloo(np.array(outcomes.rewards, float)).tolist())

    def for_training(self, batch: tuple[ClosedGroup, ...]) -> tuple[ClosedGroup, ...]:
        if not self.feedback.streak.after(batch).is_suspect:
            return batch
        levels = self.recent_rewards.usual()  # graded rewards without a gap have that baseline anyway
        return tuple(map(with_leave_one_out, batch)) if levels.gap or levels.binary else batch

    def observe(
        self, batch: OpenBatch, groups: Sequence[tuple[OpenGroup, ClosedGroup]], variances: Mapping[int, GroupVariance]
    ) -> None:
        self.feedback.count_verdicts([_verdicts(group) for group, _ in groups])
        first_rounds = [
            (group.prior, [member.accepted for member in closed.members[: group.first]])
            for group, closed in groups
            if not group.assisted
        ]
        self.feedback.curriculum.check(first_rounds)
        unassisted = [(group.prompt, closed) for group, closed in groups if not group.assisted]
        sources = self._sources(np.array([prompt for prompt, _ in unassisted], np.int64))
        self.feedback.sources.observe(sources, [closed for _, closed in unassisted])
        work = [self._work(group, closed) for group, closed in groups if closed.members]
        self.feedback.work = self.feedback.work.after(work)
        if batch.relative_target:
            self.feedback.observe(batch.relative_target, with_progress(groups, variances), pooled=True)

    def _work(self, group: OpenGroup, closed: ClosedGroup) -> WorkSums:
        weighted = closed.weight * np.array([member.coefficient for member in closed.members])
        (prompt_tokens,) = self.estimates.prompt_tokens(np.array([group.prompt]))
        return WorkSums.of_group(weighted, group.counted_outcomes(), prompt_tokens)

    def remember_rewards(self, groups: Sequence[tuple[OpenGroup, ClosedGroup]]) -> None:
        super().remember_rewards(groups)
        self.feedback.streak = self.feedback.streak.after([closed for _, closed in groups])
        if self._many_verdicts_missing:
            baseline = "is leave-one-out, because many verdicts are missing"
        elif self.recent_rewards.usual().binary:
            baseline = PASS_OR_FAIL
        else:
            baseline = "needs groups of two or more, because the rewards have more than two values"
        if baseline != self._baseline_in_words and not self.leave_one_out:
            log.info("the baseline now %s", baseline)
            self._baseline_in_words = baseline

    def plan_whole_groups(self) -> None:
        super().plan_whole_groups()
        self._whole_groups = True

    @property
    def gain_measure(self) -> Literal["signal", "variance"]:
        return "signal" if self.policy.curriculum and any(self.draw.skipped_tokens.values()) else "variance"

    @property
    def curriculum_strength(self) -> float | None:
        return self._strength if self.policy.curriculum else None

    @property
    def variance_calibration(self) -> float:
        return self.feedback.calibration if self.settings.variance_target else 1.0

    def calibrate_variance(self, ratio: float) -> None:
        self.feedback.calibration = min(max(ratio, 1 / MAX_CALIBRATION), MAX_CALIBRATION)

    def planning_state(self) -> dict[str, Any]:
        return super().planning_state() | {"prompts": self.feedback.prompts, "gain": self.feedback.curriculum.expected}

    def load_planning_state(self, state: dict[str, Any]) -> None:
        super().load_planning_state(state)
        self.feedback.prompts, self.feedback.curriculum.expected = state["prompts"], state["gain"]

    def state_dict(self) -> dict[str, Any]:
        return super().state_dict() | {"shares": msgspec.to_builtins(self.feedback), "selector": self.draw.state_dict()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        super().load_state_dict(state)
        self.feedback = msgspec.convert(state.get("shares", {}), RuleFeedback)
        if "selector" in state:
            self.draw.load_state_dict(state["selector"])


def _verdicts(group: OpenGroup) -> GroupVerdicts:
    missing = sum(isinstance(entry, Missing) for entry in group.entries)
    return GroupVerdicts(prompt=group.prompt, scored=group.ended - missing, missing=missing)
