"""Applies the adaptive rule, whose formulas are in `rule.py`. A batch is planned in five steps:

1. Take the next prompts of the epoch as candidates, and estimate the gradient variance V and the cost c of each.
2. Choose the scale, and with it the rollouts n = scale * sqrt(V / c) of each candidate and the number of prompts.
3. Draw the prompts in proportion to curriculum weight * min(n, 1). Importance weights undo the second factor.
   If the preferred prompts run short, they get larger groups (`short_pool.py`).
4. Give each prompt a `TargetRule`, which stops its sampling. That of a control group has a fixed size.
5. Give it a `Subsampling` too, if training costs time.
"""

from __future__ import annotations

import logging
import math
import warnings
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Literal

import msgspec
import numpy as np
from msgspec import structs

from gvm_stream.allocator.adaptive.baseline import PriorBaseline, norm_ratios
from gvm_stream.allocator.adaptive.curriculum import curriculum_weights, expected_gain, strength_at
from gvm_stream.allocator.adaptive.dead_reward import with_leave_one_out
from gvm_stream.allocator.adaptive.exact_total import affordable, with_total
from gvm_stream.allocator.adaptive.feedback import RuleFeedback
from gvm_stream.allocator.adaptive.missing_verdicts import GroupVerdicts
from gvm_stream.allocator.adaptive.rule import (
    SLACK,
    Adaptive,
    Candidates,
    Forecast,
    TargetProgress,
    TargetRule,
)
from gvm_stream.allocator.adaptive.short_pool import different_prompts, runs_short, size_factors
from gvm_stream.allocator.adaptive.subsampling import Subsampling, WorkSums
from gvm_stream.allocator.adaptive.variance import PromptEvidence, predicted_variance
from gvm_stream.allocator.arrays import Bools, Floats, Ints
from gvm_stream.allocator.coefficients import rloo, weighted_rloo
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
from gvm_stream.reward_signal import GroupRewards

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
MAX_MISSING = 4
"""Number of rollouts without a verdict for each scored one at which a group gives up its variance target."""


class AdaptivePlanner(GroupPlanner):
    policy: Adaptive

    def __init__(self, settings: Settings, estimates: Estimates, seed: int, policy: Policy | None = None) -> None:
        super().__init__(settings, estimates, seed, policy)
        self.feedback = RuleFeedback()
        self.exact_total: tuple[int, int] | None = None
        """Number of rollouts in every batch, and the unit of its group sizes, if a trainer sets them."""
        self.leave_one_out = False
        """True for a trainer that cannot use the estimated pass rate as the baseline."""
        self._whole_groups, self._baseline_in_words = False, PASS_OR_FAIL
        if self.capabilities.picks_prompts:
            warnings.warn(f"policy {settings.policy!r} draws its prompts: `select` has no effect", stacklevel=4)
        if self.policy.curriculum:  # half of the controls are drawn uniformly, half among the selected prompts
            self.shadow_share *= 0.5 if settings.max_rollouts > 1 else 0.0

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
        if not len(positions := np.array(prompts.next(wanted, version, busy, exclude), int)):
            return []
        stats = self.prompt_stats(positions, version, self._rng(step, SELECTION_STREAM, len(exclude)), step)
        strata, shares = prompts.strata.of(positions)
        draw = partial(self.draw_by, stats=stats, strata=strata, shares=shares)
        groups = self.plan_groups(stats, strata, draw, may_shrink=self.capabilities.sets_prompt_count)
        if self.exact_total:
            groups = affordable(groups, *self.exact_total, stats.max_rollouts, stats.rng)
            return with_total(groups, *self.exact_total, (stats.min_rollouts, stats.max_rollouts), stats.rng)
        return groups

    def draw_by(
        self, odds: Floats, count: int, control_share: float, stats: PromptStats, strata: Ints, shares: Floats | None
    ) -> Selection:
        drawn = self.draw.select(lambda i: odds[i] / odds[i].max(), count, strata, shares, control_share, stats.rng)
        self.count_skipped(drawn, stats, len(odds))
        return drawn

    def count_skipped(self, drawn: Selection, stats: PromptStats, offered: int) -> None:
        states = prompt_states(stats.posterior, stats.groups, stats.grades)
        self.draw.count_skipped(drawn, states[:offered], stats.cost[:offered])

    def plan_groups(
        self,
        stats: PromptStats,
        strata: Ints,
        draw: Callable[[Floats, int, float], Selection],
        *,
        skips: bool = True,
        may_shrink: bool = False,
    ) -> list[PlannedGroup]:
        """Return the groups of the candidates that `draw` takes, given their odds, the number that the rule wants, and
        the share of controls. Without `skips`, sizes and weights are those of a batch with every candidate. With
        `may_shrink`, the batch has fewer prompts if the preferred ones run short."""
        evidence, levels, lacking = self.evidence(stats), self.reward_levels(), self._lacking(stats.prompts)
        candidates = self.candidates(stats, evidence, strata)
        candidates = candidates if skips else candidates._replace(strength=0.0, max_weight=1.0)
        scale, count = self._scale_and_count(forecast := candidates.forecast(), stats)
        keep_probs, curriculum = candidates.keep_probs(scale), candidates.curriculum
        control_share = self.shadow_share * (skips and stats.max_rollouts > 1)
        odds, mean_size = curriculum * keep_probs, forecast.at(scale)[0]
        places = min(count, len(odds))
        if shrinks := may_shrink and self._runs_short(odds, places):
            count = max(different_prompts(odds, places), self._fewest_prompts(stats))
        drawn = draw(odds, count, control_share)
        places = places if shrinks else len(drawn.indices)
        growth = np.ones(len(drawn.indices))
        if shrinks or (skips and self._runs_short(odds, places - drawn.shadows)):
            growth = size_factors(candidates, scale, drawn, total=places * mean_size)
        control_size = max(mean_size if self.capabilities.sets_prompt_count else self.control_rollouts, 2)
        rounds, between_prompts = self.capabilities.design == "sequential", self.policy.between_prompts(stats)
        groups, ratios, slopes = [], norm_ratios(stats).tolist(), self.feedback.model.slopes
        time, prompt_tokens = self._time(stats), self.estimates.prompt_tokens(stats.prompts)
        price = self.feedback.work.price(time) if time else 0.0
        for place, i in enumerate(drawn.indices.tolist()):
            sampling_prob = float(drawn.sampling_probs[place])
            known, weight, offset = evidence[i], float(stats.weight[i]), -stats.rng.random()
            importance = 1.0 if place < drawn.shadows else float(curriculum[i]) / sampling_prob
            control = place < drawn.shadows or stats.rng.random() < control_share * self.capabilities.curriculum
            own_scale = scale * weight / float(keep_probs[i]) * float(growth[place])
            fewest, most = int(candidates.min_rollouts[i]), stats.max_rollouts
            if control:
                size = max(control_size, min(control_size * float(growth[place]), stats.max_rollouts))
                fewest = most = math.ceil(size + offset)
            gap, binary = (0.0, False) if lacking[i] else (levels.gap, levels.pass_or_fail)
            rewards = levels.failure, gap, ratios[i], binary
            prior = PriorBaseline(known.a, known.b, *rewards, stats.rng.random())
            sizes = own_scale, fewest, most, rounds and not control, offset
            rule = TargetRule(known, slopes, *sizes, baseline=prior, slack=self._slack)
            if price and (largest := max(levels.mean_gap, 2 * math.sqrt(known.within * known.reward_unit))):
                second = Subsampling(price / (weight * importance) ** 2, int(prompt_tokens[i]), largest, prior.offset)
                rule = structs.replace(rule, subsampling=second)
            required = int(stats.prompts[i]), rule.read(()).round_end, weight * importance, (known.a, known.b)
            between = importance**2 * float(between_prompts[i])
            groups.append(PlannedGroup(*required, bool(control), None, between, sampling_prob, rule))
        return groups

    def _runs_short(self, odds: Floats, places: int) -> bool:
        """Under a given target, the feedback on the variance sets the sizes instead."""
        return not self.settings.variance_target and runs_short(odds, places)

    def _fewest_prompts(self, stats: PromptStats) -> int:
        return math.ceil(self.exact_total[0] / stats.max_rollouts) if self.exact_total else 1

    def _time(self, stats: PromptStats) -> TimeModel | None:
        given = self.policy.given_costs()
        return self.time_model(given) if given else stats.time

    def _prompt_costs(self, stats: PromptStats) -> Floats:
        """Return the cost of each group before its first rollout, in generated tokens."""
        relative = self.feedback.work.prompt_token_cost(time) if (time := self._time(stats)) else 0.0
        return np.maximum(stats.group_cost, relative * self.estimates.prompt_tokens(stats.prompts))

    @property
    def objective(self) -> Objective:
        given = self.settings.objective
        return OBJECTIVE if self.policy.curriculum and given == Own() else given

    def reward_levels(self) -> RewardLevels:
        """Return the rewards that the baseline may count on. Without a gap, it is the mean of the others."""
        levels, leave_one_out = self.recent_rewards.usual(), self.leave_one_out or self._lacks_verdicts
        return levels._replace(gap=0.0, binary=False) if leave_one_out else levels

    def evidence(self, stats: PromptStats) -> list[PromptEvidence]:
        if stats.grades:
            pooled = zip(stats.grades, self.estimates.rewards.pooled(), strict=True)
            bounded = (own.clip(usual / MAX_GRADE_RATIO, usual * MAX_GRADE_RATIO) for own, usual in pooled)
            stats = replace(stats, grades=Grades(*bounded))
        return self.feedback.evidence(stats, self.estimates)

    def candidates(self, stats: PromptStats, evidence: Sequence[PromptEvidence], strata: Ints) -> Candidates:
        """Return the estimates of these prompts that the rule needs."""
        levels, slopes, k = self.reward_levels(), self.feedback.model.slopes, norm_ratios(stats)
        of_outcome, unit = stats.posterior.reward_variance(), self.estimates.rewards.unit or 1
        of_reward = np.maximum(unit * stats.reward_variance(), levels.mean_gap**2 * of_outcome)
        usual = ~self._lacking(stats.prompts)
        alone = usual & (levels.pass_or_fail and not self._whole_groups)  # otherwise a baseline needs a second rollout
        found = Candidates(
            variance=stats.weight**2 * np.array([predicted_variance(slopes, one.predictors()) for one in evidence]),
            cost=stats.cost,
            prompt_cost=self._prompt_costs(stats),
            prior_strength=np.array([one.a + one.b for one in evidence]),
            prior_share=usual * (1.0 if levels.binary else levels.gap**2 * of_outcome / of_reward),
            sensitivity=np.minimum(np.sqrt(k) / (1 - (1 - k) * stats.posterior.mean()), 1),
            preference=self._preferences(self._without_odd_rewards(stats), strata),
            strength=self._strength,
            min_rollouts=np.minimum(np.maximum(stats.min_rollouts, np.where(alone, 1, 2)), stats.max_rollouts),
            max_rollouts=stats.max_rollouts,
        )
        return found.with_good_baselines() if self.capabilities.sets_prompt_count and self.feedback.rollouts else found

    def _without_odd_rewards(self, stats: PromptStats) -> PromptStats:
        """Return the estimates for the curriculum, in which rare odd rewards do not count as signal."""
        return replace(stats, grades=None) if self.reward_levels().binary else stats

    def _preferences(self, stats: PromptStats, strata: Ints) -> Floats:
        return self.policy.preferences(stats, strata)

    def _expected_gain(self, stats: PromptStats, preferences: Floats) -> float:
        return expected_gain(stats, preferences, self.feedback.curriculum.reliability)

    @property
    def _lacks_verdicts(self) -> bool:
        return self.feedback.verdicts.widespread

    def _lacking(self, prompts: Ints) -> Bools:
        return self.feedback.verdicts.of(prompts)

    @property
    def _slack(self) -> float:
        return 0.0 if self.settings.variance_target else SLACK

    @property
    def _strength(self) -> float:
        return strength_at(self.feedback.curriculum.expected)

    def _scale_and_count(self, forecast: Forecast, stats: PromptStats) -> tuple[float, int]:
        """Return the scale of the rule and the number of prompts in the batch, and set `relative_target`."""
        settings, feedback = self.settings, self.feedback
        count, correction = settings.prompts_per_step, math.exp(feedback.correction)
        unit = 1 / (settings.reference_rollouts - 1)
        if target := settings.variance_target:
            target *= max(1.0, MIN_REWARD_VARIANCE / float(stats.reward_variance().mean()))
            self.relative_target = target / feedback.calibration
            return forecast.scale_for_variance(self.relative_target * unit / correction), count
        planned = count * settings.budget.rollouts / feedback.overrun
        if self.capabilities.sets_prompt_count:
            scale = forecast.best_scale()
            count = feedback.prompts = max(self._fewest_prompts(stats), round(planned / forecast.at(scale)[0]))
            if count > len(stats.prompts):  # larger groups stand in for further prompts, unless these are solved
                unsolved = prompt_states(stats.posterior, stats.groups, stats.grades) != SOLVED
                scale = max(scale, forecast.scale_for_size(unsolved.mean() * planned / len(unsolved)))
        else:
            scale = forecast.scale_for_size(planned / count)
        self.relative_target = correction * forecast.at(scale)[1] / unit
        return scale, count

    def expect_gain(self, prompts: Prompts, version: int) -> None:
        """Predict the curriculum's gain from the estimates, which show it long before it can be measured."""
        if self.policy.curriculum and (size := prompts.pool_size):
            sample = prompts.in_pool(self._rng(0, 6).choice(size, min(size, PRIOR_SAMPLE), replace=False))
            stats = self._without_odd_rewards(self.prompt_stats(sample, version))
            preferences = self._preferences(stats, prompts.strata.of(sample)[0])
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
        own = [(group.prior, closed.members[: group.first]) for group, closed in groups if not group.assisted]
        self.feedback.curriculum.check([(prior, [one.accepted for one in members]) for prior, members in own])
        self.feedback.work = self.feedback.work.after([self._work(*one) for one in groups if one[1].members])
        if batch.relative_target:
            self.feedback.observe(batch.relative_target, with_progress(groups, variances), pooled=True)

    def _work(self, group: OpenGroup, closed: ClosedGroup) -> WorkSums:
        weighted = closed.weight * np.array([member.coefficient for member in closed.members])
        return WorkSums.of_group(
            weighted, group.counted_outcomes(), self.estimates.prompt_tokens(np.array([group.prompt]))[0]
        )

    def remember_rewards(self, groups: Sequence[tuple[OpenGroup, ClosedGroup]]) -> None:
        super().remember_rewards(groups)
        self.feedback.streak = self.feedback.streak.after([closed for _, closed in groups])
        if self._lacks_verdicts:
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
    return GroupVerdicts(group.prompt, sum(map(bool, group.entries)) - missing, missing)


def next_round(group: OpenGroup) -> Decision:
    """Return the next round of a group whose rollouts have all ended, or its exit. Rollouts without a verdict are
    replaced, unless nearly all are, or the group has a single round."""
    if group.shadow or not (group.target_rule and (progress := group.progress())):
        return Decision(group, exit="all_ended")
    scored = len(progress.weights)
    if not (more := progress.round_end - scored):
        return Decision(group, exit="variance_target" if progress.variance_ratio <= 1 else "max_rollouts")
    if not group.target_rule.rounds:
        return Decision(group, exit="all_ended")
    missing = group.size - scored
    if group.failed == group.size or missing >= MAX_MISSING * (scored + 2):
        return Decision(group, exit="missing_verdicts")
    group.missing = missing
    return Decision(group, more)


def coefficients_at_target(group: OpenGroup, outcomes: GroupRewards) -> GroupCoefficients | None:
    """Return the coefficients of a group whose weights add up to 1; None for any other."""
    if not (group.target_rule and (progress := group.progress())) or progress.round_end > len(progress.weights):
        return None
    ratio = None if group.shadow else progress.variance_ratio
    if baseline := group.target_rule.baseline:
        coefficients = baseline.coefficients(*outcomes, progress.weights)
        if not (second := group.target_rule.subsampling):
            return GroupCoefficients(coefficients.tolist(), progress.weights, ratio)
        probs = second.probabilities(coefficients, np.array(progress.weights), group.counted_outcomes())
        chosen = np.where(probs > second.random, coefficients / probs, 0.0)
        return GroupCoefficients(chosen.tolist(), progress.weights, ratio, probs.tolist())
    coefficients = weighted_rloo(np.array(outcomes.rewards, float), np.array(progress.weights))
    return GroupCoefficients(coefficients.tolist(), None, ratio)


def with_progress(
    groups: Sequence[tuple[OpenGroup, ClosedGroup]], variances: Mapping[int, GroupVariance]
) -> list[tuple[GroupVariance, TargetProgress | None]]:
    """Return the variances of the groups, each with its progress unless it is a control."""
    return [(variances[g.number], None if g.shadow else g.progress()) for g, _ in groups if g.number in variances]
