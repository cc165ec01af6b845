"""Gives each prompt that a batch has drawn its weight, its stopping rule, its baseline and its subsampling."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from gvm_stream.allocator.adaptive.baseline import PriorBaseline
from gvm_stream.allocator.adaptive.rule import TargetRule
from gvm_stream.allocator.adaptive.subsampling import Subsampling
from gvm_stream.allocator.adaptive.variance import PromptEvidence
from gvm_stream.allocator.arrays import Bools, Floats, Ints
from gvm_stream.allocator.open_group import PlannedGroup
from gvm_stream.allocator.policies.base import PromptStats
from gvm_stream.allocator.statistics.reward_scale import RewardLevels


@dataclass(frozen=True, kw_only=True)
class GroupPlans:
    """What the groups of one batch are planned from. Sequences have an entry for each candidate.

    Every random number comes from `stats.rng`. Old journals are replayed, so the order of the draws must stay.
    """

    stats: PromptStats
    evidence: Sequence[PromptEvidence]
    slopes: tuple[float, ...]
    """Slopes of the model that predicts the variance from the evidence."""
    scale: float
    curriculum: Floats
    keep_probs: Floats
    min_rollouts: Ints
    between_prompts: Floats
    in_rounds: bool
    slack: float
    """As in `TargetRule`."""
    control_size: float
    """Mean size of a control group."""
    control_share: float
    """Probability that a prompt which was drawn by its odds gets a control group."""
    rewards: RewardLevels
    norm_ratios: Floats
    lacks_verdicts: Bools
    token_price: float
    """Variance that a trained token must save to be worth its time; 0 to train on all rollouts."""

    def of(self, candidate: int, *, sampling_prob: float, drawn_uniformly: bool, size_factor: float) -> PlannedGroup:
        """Return the group of a candidate. `size_factor` differs from 1 if the preferred prompts run short."""
        stats, evidence = self.stats, self.evidence[candidate]
        rounding = -stats.rng.random()
        is_control = drawn_uniformly or stats.rng.random() < self.control_share
        baseline = self._baseline(candidate, random=stats.rng.random())

        # The importance weight undoes the draw, except for the part that is the curriculum.
        importance = 1.0 if drawn_uniformly else float(self.curriculum[candidate]) / sampling_prob
        objective_weight = float(stats.weight[candidate])
        weight = objective_weight * importance

        if is_control:
            min_rollouts = max_rollouts = self._control_rollouts(size_factor, rounding)
        else:
            min_rollouts, max_rollouts = int(self.min_rollouts[candidate]), stats.max_rollouts
        rule = TargetRule(
            evidence=evidence,
            slopes=self.slopes,
            # A prompt that is often skipped has a larger weight when it is drawn, and so needs more rollouts.
            scale=self.scale * objective_weight / float(self.keep_probs[candidate]) * size_factor,
            min_rollouts=min_rollouts,
            max_rollouts=max_rollouts,
            rounds=self.in_rounds and not is_control,
            offset=rounding,
            baseline=baseline,
            subsampling=self._subsampling(candidate, weight=weight, random=baseline.offset),
            slack=self.slack,
        )
        return PlannedGroup(
            prompt=int(stats.prompts[candidate]),
            rollouts=rule.first_round(),
            weight=weight,
            prior=(evidence.a, evidence.b),
            shadow=is_control,
            rule=None,
            between_prompt_variance=importance**2 * float(self.between_prompts[candidate]),
            sampling_prob=sampling_prob,
            target_rule=rule,
        )

    def _control_rollouts(self, size_factor: float, rounding: float) -> int:
        """Return the size of a control group. It grows with the other groups, but never shrinks with them."""
        grown = min(self.control_size * size_factor, self.stats.max_rollouts)
        return math.ceil(max(self.control_size, grown) + rounding)

    def _baseline(self, candidate: int, random: float) -> PriorBaseline:
        evidence = self.evidence[candidate]
        leave_one_out = self.lacks_verdicts[candidate]
        return PriorBaseline(
            a=evidence.a,
            b=evidence.b,
            failure=self.rewards.failure,
            gap=0.0 if leave_one_out else self.rewards.gap,
            norm_ratio=float(self.norm_ratios[candidate]),
            binary=False if leave_one_out else self.rewards.pass_or_fail,
            offset=random,
        )

    def _subsampling(self, candidate: int, *, weight: float, random: float) -> Subsampling | None:
        """Return None if training is free, or if nothing tells yet how large an advantage may be."""
        if not self.token_price:
            return None
        evidence = self.evidence[candidate]
        graded_deviation = math.sqrt(evidence.within * evidence.reward_unit)
        max_advantage = max(self.rewards.mean_gap, 2 * graded_deviation)
        if not max_advantage:
            return None
        return Subsampling(
            price=self.token_price / weight**2,
            prompt_tokens=int(self.stats.prompt_tokens[candidate]),
            max_advantage=max_advantage,
            random=random,
        )
