"""Feedback from committed batches to the rule: its variance model, its forecasts and its curriculum's strength."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

import msgspec
import numpy as np

from gvm_stream.allocator.arrays import Floats
from gvm_stream.allocator.estimates.table import Estimates
from gvm_stream.allocator.estimates.variance import PromptEvidence, VarianceModel
from gvm_stream.allocator.policies import PromptStats
from gvm_stream.allocator.rule import TargetProgress
from gvm_stream.allocator.statistics.sampling_variance import GroupVariance
from gvm_stream.allocator.types import Member

PRIOR_ROLLOUTS, PRIOR_NORMS = 1.0, 0.25
"""Weights of the predicted cost and of the usual squared norm in a prompt's evidence, in rollouts."""
CORRECTION_GROUPS = (128, 512)
"""Time constant of the feedback in groups: at first, and in the long run."""
MAX_CORRECTION = math.log(4)
MAX_CHANGE = 4.0
"""Greatest factor by which a batch counts more or less than usual, so that no outlier outweighs all others."""
UNIT_RATE = 0.1
FULL_STRENGTH_GAIN, STANDARD_ERRORS = 1.5, 2.0
"""Gain at which the curriculum has its full strength, and half the width of the gain's confidence interval."""
MAX_REWARD_VARIANCE = 1.0
"""Greatest variance that a group counts with, so that no outlier decides the gain. A success and a failure have 0.5."""
GAIN_MEMORY = 2048
"""Number of groups after which the weight of one in the gain has decayed to 1/e."""


class DrawnGroup(NamedTuple):
    members: Sequence[Member]
    """Rollouts of the first round, whose number did not depend on their outcomes."""
    prior: tuple[float, float]
    sampling_prob: float
    preference: float

    def reward_variance(self, unit: float) -> float:
        """Return the sample variance of the rewards in this unit. For one rollout, it is estimated from the squared
        error of the predicted pass rate, without the part that the prior's uncertainty explains."""
        if (n := len(self.members)) == 1:
            a, b = self.prior
            return (self.members[0].accepted - a / (a + b)) ** 2 * (a + b) / (a + b + 1)
        rewards = [member.reward - self.members[0].reward for member in self.members]
        return max(sum([reward * reward for reward in rewards]) - sum(rewards) ** 2 / n, 0) / (n - 1) / unit


class CurriculumGain(msgspec.Struct):
    """Reward variance per token under the full curriculum, relative to uniform draws. Groups count by the inverse of
    their sampling probabilities, so the estimate holds at whatever strength they were drawn."""

    sums: list[float] = msgspec.field(default_factory=lambda: [0.0] * 7)
    """Discounted sums over groups, in the order in which `estimate` names them."""
    expected: float = 1.0
    """Gain that the estimates from before training predict: those of an evaluation, or given pass rates."""

    @property
    def is_measured(self) -> bool:
        return any(self.sums)

    def expect(self, stats: PromptStats, preferences: Floats) -> None:
        variance, tokens = stats.reward_variance(), stats.cost
        self.expected = float(np.average(preferences, weights=variance) / np.average(preferences, weights=tokens))

    def observe(self, groups: Sequence[DrawnGroup], reward_unit: float) -> None:
        if not groups:
            return
        weight, preference = np.array([(1 / group.sampling_prob, group.preference) for group in groups]).T
        variance = weight * [min(group.reward_variance(reward_unit), MAX_REWARD_VARIANCE) for group in groups]
        tokens = weight * [max(group.members[0].tokens, 1) for group in groups]
        of_gain = variance.sum(), preference @ variance, tokens.sum(), preference @ tokens
        of_error = weight.sum(), weight @ (preference - 1) ** 2, variance @ variance
        decay = math.exp(-len(groups) / GAIN_MEMORY)
        self.sums = (np.multiply([decay] * 6 + [decay**2], self.sums) + np.array([*of_gain, *of_error])).tolist()

    def estimate(self) -> tuple[float, float]:
        """Return the gain, and the standard error that it would have if the preferences were arbitrary."""
        variance, preferred_variance, tokens, preferred_tokens, groups, preference_squares, variance_squares = self.sums
        if not variance_squares:
            return 1.0, math.inf
        gain = preferred_variance / variance * tokens / preferred_tokens
        return gain, math.sqrt(preference_squares / groups * variance_squares) / variance

    @property
    def strength(self) -> float:
        """Strength of the curriculum, from 0 to 1. Preferred prompts crowd out others that the model has yet to learn,
        so it is 0 without a gain. The expected gain counts as far as the measurement allows it."""
        measured, error = self.estimate()
        gain = np.clip(self.expected, measured - STANDARD_ERRORS * error, measured + STANDARD_ERRORS * error)
        return round(float(np.interp(gain, (1, FULL_STRENGTH_GAIN), (0, 1))), 2)


class RuleFeedback(msgspec.Struct):
    model: VarianceModel = msgspec.field(default_factory=VarianceModel)
    correction: float = 0.0
    """Log ratio of the variance to its forecast. It compensates for control groups, and for errors of the model."""
    groups: int = 0
    variance_unit: float = 0.0
    """Running mean of the gradient variance of a group of a fixed size."""
    norm_unit: float = 0.0
    """Running mean of the squared gradient norm."""
    overrun: float = 1.0
    """Running mean of a group's final size divided by its size as planned before the first rollout."""
    prompts: int = 0
    """Number of prompts that the newest batch asked for."""
    miss_unit: float = 0.0
    """Running mean of a batch's variance with fixed groups. It is the unit of a pooled deviation from the target."""
    curriculum: CurriculumGain = msgspec.field(default_factory=CurriculumGain)

    def observe(
        self, target: float, groups: Sequence[tuple[GroupVariance, TargetProgress | None]], *, pooled: bool = False
    ) -> None:
        """Learn from the groups of a batch. Control groups have no progress. With `pooled`, the deviation from the
        target is a difference instead of a ratio: with a prior baseline, a batch can have variance where fixed groups
        have none."""
        if rule_weights := [progress.weights for _, progress in groups if progress]:
            planned = sum(1 / weights[0] for weights in rule_weights)
            self.overrun, _ = _running_mean(self.overrun, sum(map(len, rule_weights)) / planned)
        if not 0 < (uniform := sum(sum(group.uniform) for group, _ in groups)) < math.inf:
            return
        count = len(groups)
        self.norm_unit, _ = _running_mean(self.norm_unit, sum(group.norm for group, _ in groups) / count)
        self.variance_unit, weight = _running_mean(self.variance_unit, uniform / count)
        actual = sum(group.variance for group, _ in groups)
        if pooled:
            size = (abs(actual) / target + uniform) / 2
            self.miss_unit += (size - self.miss_unit) * (UNIT_RATE if self.miss_unit else 1)
        miss = (actual / target - uniform) / self.miss_unit if pooled else weight * (actual / uniform / target - 1)
        self.groups += count
        rate = min(count / min(CORRECTION_GROUPS[0] + self.groups, CORRECTION_GROUPS[1]), 1 / MAX_CHANGE)
        self.correction = round(float(np.clip(self.correction + rate * miss, -MAX_CORRECTION, MAX_CORRECTION)), 6)
        rows = [
            (predictors, group.weight**2 * share, variance * weight * count / uniform)
            for group, progress in groups
            if progress
            for predictors, share, variance in zip(progress.predictors, progress.weights, group.uniform, strict=True)
        ]
        if any(variance for _, _, variance in rows):
            inputs, exposures, variances = map(np.array, zip(*rows, strict=True))
            self.model.observe(inputs, exposures, variances, count)

    def evidence(self, stats: PromptStats, estimates: Estimates) -> list[PromptEvidence]:
        rollouts, norms, total = estimates.totals(stats.prompts)
        norm = (PRIOR_NORMS + (total / self.norm_unit if self.norm_unit else norms)) / (PRIOR_NORMS + norms)
        # Until lengths are known, `cost` is a guess, and all prompts would seem to differ from it in the same way.
        rollouts = rollouts + (PRIOR_ROLLOUTS if estimates.knows_costs else math.inf)
        columns = *stats.posterior.matched(), stats.cost, rollouts, norm, PRIOR_NORMS + norms, *(stats.grades or (1, 0))
        table = np.column_stack(np.broadcast_arrays(*columns, self.norm_unit, estimates.rewards.unit))
        return [PromptEvidence(*row) for row in table.tolist()]


def _running_mean(usual: float, value: float) -> tuple[float, float]:
    """Return a running mean after `value`, and the value relative to the mean before, both with a bounded change."""
    relative = min(max(value / usual, 1 / MAX_CHANGE), MAX_CHANGE) if usual else 1.0
    return (usual or value) * (1 + UNIT_RATE * (relative - 1)), relative
