"""Applies the adaptive rule, whose formulas are in `rule.py`. A batch is planned in four steps:

1. Take the next prompts of the epoch as candidates, and estimate the gradient variance V and the cost c of each.
2. Choose the scale, and with it the rollouts n = scale * sqrt(V / c) of each candidate and the number of prompts.
3. Draw the prompts in proportion to curriculum weight * min(n, 1). Importance weights undo the second factor.
4. Give each prompt a `TargetRule`, which stops its sampling. A few get control groups of a fixed size instead.
"""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Literal

import msgspec
import numpy as np

from gvm_stream.allocator.adaptive.baseline import PriorBaseline, norm_ratios
from gvm_stream.allocator.adaptive.curriculum import DrawnGroup, curriculum_weights
from gvm_stream.allocator.adaptive.feedback import RuleFeedback
from gvm_stream.allocator.adaptive.rule import Adaptive, Candidates, Forecast, TargetProgress, TargetRule
from gvm_stream.allocator.adaptive.variance import PromptEvidence, predicted_variance
from gvm_stream.allocator.arrays import Ints
from gvm_stream.allocator.coefficients import rloo, weighted_rloo
from gvm_stream.allocator.estimates.table import Estimates
from gvm_stream.allocator.open_group import OpenBatch, OpenGroup, PlannedGroup
from gvm_stream.allocator.planner import PRIOR_SAMPLE, Decision, GroupCoefficients, GroupPlanner, OpenWork
from gvm_stream.allocator.policies.base import Policy, PromptStats
from gvm_stream.allocator.prompts import Prompts
from gvm_stream.allocator.selection.draw import SELECTION_STREAM
from gvm_stream.allocator.selection.states import SOLVED, prompt_states
from gvm_stream.allocator.settings import Settings
from gvm_stream.allocator.statistics.sampling_variance import GroupVariance
from gvm_stream.allocator.types import ClosedGroup, Exit
from gvm_stream.reward_signal import GroupRewards

MIN_REWARD_VARIANCE = 0.01
"""Mean of p (1 - p) below which a given target refers to a pool with this mean. Equal groups have next to no variance
on solved prompts, and half of that is not worth twice the rollouts."""
MAX_MISSING = 4
"""Number of rollouts without a verdict for each scored one at which a group gives up its variance target."""


class AdaptivePlanner(GroupPlanner):
    policy: Adaptive

    def __init__(self, settings: Settings, estimates: Estimates, seed: int, policy: Policy | None = None) -> None:
        super().__init__(settings, estimates, seed, policy)
        self.feedback = RuleFeedback()
        self._whole_groups = False
        if self.capabilities.picks_prompts:
            warnings.warn(f"policy {settings.policy!r} draws its prompts: `select` has no effect", stacklevel=4)
        if self.policy.curriculum:  # half of the controls are drawn uniformly, half among the selected prompts
            self.shadow_share *= 0.5 if settings.max_rollouts > 1 else 0.0

    def candidates(self, stats: PromptStats, evidence: Sequence[PromptEvidence], strata: Ints) -> Candidates:
        """Return the estimates of these prompts that the rule needs."""
        rewards, slopes = self.recent_rewards.scale(()), self.feedback.model.slopes
        pass_or_fail = rewards.binary and rewards.gap > 0  # otherwise a baseline needs a second rollout
        fewest = min(max(stats.min_rollouts, 1 if pass_or_fail and not self._whole_groups else 2), stats.max_rollouts)
        return Candidates(
            variance=stats.weight**2 * np.array([predicted_variance(slopes, one.predictors()) for one in evidence]),
            cost=stats.cost,
            prompt_cost=stats.group_cost,
            prior_strength=np.array([one.a + one.b for one in evidence]) * (pass_or_fail or fewest == 1),
            norm_ratio=norm_ratios(stats) if pass_or_fail else np.ones(len(evidence)),
            preference=self.policy.preferences(stats, strata),
            strength=self.feedback.curriculum.strength,
            min_rollouts=fewest,
            max_rollouts=stats.max_rollouts,
        )

    def plan_batch(
        self,
        prompts: Prompts,
        step: int,
        version: int,
        busy: Callable[[int], bool],
        exclude: frozenset[int] = frozenset(),
    ) -> list[PlannedGroup]:
        self._expect_gain(prompts, version)
        wanted = self.draw.candidates_for(self.feedback.prompts or self.settings.prompts_per_step)
        positions, slopes = np.array(prompts.next(wanted, version, busy, exclude), int), self.feedback.model.slopes
        if not len(positions):
            return []
        stats = self.prompt_stats(positions, version, self._rng(step, SELECTION_STREAM, len(exclude)), step)
        strata, shares = prompts.strata.of(positions)
        evidence, rewards = self.feedback.evidence(stats, self.estimates), self.recent_rewards.scale(())
        candidates = self.candidates(stats, evidence, strata)
        scale, count = self._scale_and_count(candidates.forecast(), stats)
        keep_probs, curriculum = candidates.keep_probs(scale), candidates.curriculum
        control_share = self.shadow_share * (stats.max_rollouts > 1)
        odds = curriculum * keep_probs
        drawn = self.draw.select(lambda i: odds[i] / odds[i].max(), count, strata, shares, control_share, stats.rng)
        self.draw.count_skipped(drawn, prompt_states(stats.posterior, stats.groups, stats.grades), stats.cost)
        rounds, between_prompts = self.capabilities.design == "sequential", self.policy.between_prompts(stats)
        groups, ratios = [], candidates.norm_ratio.tolist()
        bounds = candidates.min_rollouts, candidates.max_rollouts
        for place, i in enumerate(drawn.indices.tolist()):
            sampling_prob = float(drawn.sampling_probs[place])
            known, weight, offset = evidence[i], float(stats.weight[i]), -stats.rng.random()
            importance = 1.0 if place < drawn.shadows else float(curriculum[i]) / sampling_prob
            control = place < drawn.shadows or stats.rng.random() < control_share * self.capabilities.curriculum
            rule, rollouts = None, math.ceil(max(self.control_rollouts, 2) + offset)
            if not control:
                own_scale = scale * weight / float(keep_probs[i])
                prior = PriorBaseline(known.a, known.b, self.recent_rewards.failure, rewards.gap, ratios[i])
                rule = TargetRule(known, slopes, own_scale, *bounds, rounds, offset, prior)
                rollouts = rule.read(()).round_end
            required = int(positions[i]), rollouts, weight * importance, (known.a, known.b), bool(control), None
            between = importance**2 * float(between_prompts[i])
            groups.append(PlannedGroup(*required, between, sampling_prob, rule, float(candidates.preference[i])))
        return groups

    def _scale_and_count(self, forecast: Forecast, stats: PromptStats) -> tuple[float, int]:
        """Return the scale of the rule and the number of prompts in the batch, and set `relative_target`."""
        settings, feedback = self.settings, self.feedback
        count, correction = settings.prompts_per_step, math.exp(feedback.correction)
        unit = 1 / (settings.reference_rollouts - 1)
        if target := settings.variance_target:
            self.relative_target = target * max(1.0, MIN_REWARD_VARIANCE / float(stats.reward_variance().mean()))
            return forecast.scale_for_variance(self.relative_target * unit / correction), count
        planned = count * settings.budget.rollouts / feedback.overrun
        if self.capabilities.sets_prompt_count:
            scale = forecast.best_scale()
            count = feedback.prompts = max(1, round(planned / forecast.at(scale)[0]))
            if count > len(stats.prompts):  # larger groups stand in for further prompts, unless these are solved
                unsolved = prompt_states(stats.posterior, stats.groups, stats.grades) != SOLVED
                scale = max(scale, forecast.scale_for_size(unsolved.mean() * planned / len(unsolved)))
        else:
            scale = forecast.scale_for_size(planned / count)
        self.relative_target = correction * forecast.at(scale)[1] / unit
        return scale, count

    def _expect_gain(self, prompts: Prompts, version: int) -> None:
        """Let the first batches select by what is known of the prompts before training."""
        size, gain = len(prompts.ids), self.feedback.curriculum
        if self.policy.curriculum and size and not gain.is_measured:
            sample = self._rng(0, 6).choice(size, min(size, PRIOR_SAMPLE), replace=False)
            stats = self.prompt_stats(sample, version)
            gain.expect(stats, preferences := self.policy.preferences(stats, prompts.strata.of(sample)[0]))
            weights = curriculum_weights(preferences, gain.strength)
            self.draw.expect(weights / weights.max())

    def advance(self, group: OpenGroup, work: OpenWork) -> Sequence[Decision]:
        return () if group.unfinished else (next_round(group),)

    def coefficients(self, group: OpenGroup, exit: Exit, outcomes: GroupRewards) -> GroupCoefficients:
        found = coefficients_at_target(group, exit, outcomes)
        return found or GroupCoefficients(rloo(np.array(outcomes.rewards, float)).tolist())

    def observe(
        self, batch: OpenBatch, groups: Sequence[tuple[OpenGroup, ClosedGroup]], variances: Mapping[int, GroupVariance]
    ) -> None:
        if self.policy.curriculum:
            drawn = [
                DrawnGroup(closed.members[: group.first], group.prior, group.sampling_prob, group.preference)
                for group, closed in groups
                if group.target_rule and closed.members and not group.assisted
            ]
            self.feedback.curriculum.observe(drawn, self.estimates.rewards.unit or 1)
        if batch.relative_target:
            self.feedback.observe(batch.relative_target, with_progress(groups, variances), pooled=True)

    def plan_whole_groups(self) -> None:
        super().plan_whole_groups()
        self._whole_groups = True

    @property
    def gain_measure(self) -> Literal["signal", "variance"]:
        return "signal" if self.policy.curriculum and any(self.draw.skipped_tokens.values()) else "variance"

    @property
    def curriculum_strength(self) -> float | None:
        return self.feedback.curriculum.strength if self.policy.curriculum else None

    def state_dict(self) -> dict[str, Any]:
        return super().state_dict() | {"shares": msgspec.to_builtins(self.feedback), "selector": self.draw.state_dict()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        super().load_state_dict(state)
        self.feedback = msgspec.convert(state.get("shares", {}), RuleFeedback)
        if "selector" in state:
            self.draw.load_state_dict(state["selector"])


def next_round(group: OpenGroup) -> Decision:
    """Return the next round of a group whose rollouts have all ended, or its exit. Rollouts without a verdict are
    replaced, unless nearly all are."""
    if not (group.target_rule and (progress := group.progress())):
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


def coefficients_at_target(group: OpenGroup, exit: Exit, outcomes: GroupRewards) -> GroupCoefficients | None:
    """Return the coefficients of a group whose weights add up to 1; None for any other."""
    if not (exit in ("variance_target", "max_rollouts") and group.target_rule and (progress := group.progress())):
        return None
    if baseline := group.target_rule.baseline:
        coefficients = baseline.coefficients(*outcomes, progress.weights)
        return GroupCoefficients(coefficients.tolist(), progress.weights, progress.variance_ratio)
    coefficients = weighted_rloo(np.array(outcomes.rewards, float), np.array(progress.weights))
    return GroupCoefficients(coefficients.tolist(), None, progress.variance_ratio)


def with_progress(
    groups: Sequence[tuple[OpenGroup, ClosedGroup]], variances: Mapping[int, GroupVariance]
) -> list[tuple[GroupVariance, TargetProgress | None]]:
    return [(variances[group.number], group.progress()) for group, _ in groups if group.number in variances]
