"""Feedback from committed batches to the rule: its variance model and its forecasts."""

from __future__ import annotations

import math
from collections.abc import Sequence

import msgspec
import numpy as np

from gvm_stream.allocator.adaptive.dead_reward import Streak
from gvm_stream.allocator.adaptive.missing_verdicts import GroupVerdicts, LackingPrompts
from gvm_stream.allocator.adaptive.rule import TargetProgress
from gvm_stream.allocator.adaptive.sources import SourceRecords
from gvm_stream.allocator.adaptive.subsampling import WorkSums
from gvm_stream.allocator.adaptive.variance import PromptEvidence, VarianceModel
from gvm_stream.allocator.estimates.table import Estimates
from gvm_stream.allocator.policies import PromptStats
from gvm_stream.allocator.statistics.reward_scale import RECENT_REWARDS
from gvm_stream.allocator.statistics.sampling_variance import GroupVariance

PRIOR_ROLLOUTS, PRIOR_NORMS = 1.0, 0.25
"""Weights of the predicted cost and of the usual squared norm in a prompt's evidence, in rollouts."""
CORRECTION_GROUPS = (128, 512)
"""Time constant of the feedback in groups: at first, and in the long run."""
MAX_CORRECTION = math.log(4)
MAX_CHANGE = 4.0
"""Greatest factor by which a batch counts more or less than usual, so that no outlier outweighs all others."""
UNIT_RATE = 0.1
SHRINKAGE = 0.1
"""Sum of squares of predicted signals that counts as refuted, so that a few lucky groups show no reliability."""
RELIABILITY_GROUPS, COMPARED_GROUPS = 2048, 8
"""Number of groups after which the weight of one in the reliability has decayed to 1/e, and the least number that are
compared with each other."""


class CurriculumState(msgspec.Struct):
    sums: list[float] = msgspec.field(default_factory=lambda: [0.0] * 7)
    """Statistics that only the replay of journals up to revision 4 uses."""
    expected: float = 1.0
    """Gain of the full curriculum, as estimated for the newest batch."""
    predicted: float = 0.0
    observed: float = 0.0
    """Discounted sum of squares of the predicted signals of groups, and their covariation with the observed ones."""
    tested: bool = False
    waiting: list[tuple[float, float]] = []
    """Predicted and observed signals of groups that are too few to compare, as in a loop that commits one at a time."""

    @property
    def reliability(self) -> float:
        """Share of the predicted differences in signal that later outcomes have shown, from 0 to 1. Before the first
        outcomes, differences come from the user or from an evaluation, and count in full."""
        return min(max(self.observed / (self.predicted + SHRINKAGE), 0.0), 1.0) if self.tested else 1.0

    def check(self, groups: Sequence[tuple[tuple[float, float], Sequence[bool]]]) -> None:
        """Take a batch: the Beta parameters with which each group was planned, and the successes of its first round."""
        self.waiting += [_signals(*prior, successes) for prior, successes in groups if successes]
        if len(self.waiting) >= COMPARED_GROUPS:
            predicted, observed = np.array(self.waiting).T
            deviations, keep = predicted - predicted.mean(), math.exp(-len(predicted) / RELIABILITY_GROUPS)
            self.predicted = keep * self.predicted + float(deviations @ deviations)
            self.observed = keep * self.observed + float(deviations @ observed)
            self.tested, self.waiting = True, []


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
    curriculum: CurriculumState = msgspec.field(default_factory=CurriculumState)
    rollouts: float = 0.0
    missing: float = 0.0
    """Discounted numbers of the rollouts that have ended, and of those without a verdict."""
    calibration: float = 1.0
    """Variance of real gradients over that by the squared norms. A given target is divided by it."""
    verdicts: LackingPrompts = msgspec.field(default_factory=LackingPrompts)
    work: WorkSums = WorkSums()
    """Variance and tokens of the recent batches."""
    streak: Streak = Streak()
    sources: SourceRecords = msgspec.field(default_factory=SourceRecords)

    @property
    def missing_share(self) -> float:
        return self.missing / max(self.rollouts, 1)

    def count_verdicts(self, batch: Sequence[GroupVerdicts]) -> None:
        missing = sum(group.missing for group in batch)
        rollouts = missing + sum(group.scored for group in batch)
        keep = math.exp(-rollouts / RECENT_REWARDS)
        self.rollouts, self.missing = keep * self.rollouts + rollouts, keep * self.missing + missing
        self.verdicts.observe(batch)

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
        rollouts, norms, norm_sum = estimates.totals(stats.prompts)
        # Until lengths are known, `cost` is a guess, and all prompts would seem to differ from it in the same way.
        prior_rollouts = PRIOR_ROLLOUTS if estimates.knows_costs else math.inf
        relative_norm_sum = norm_sum / self.norm_unit if self.norm_unit else norms
        a, b = stats.posterior.matched()
        gap, within = stats.grades or (1, 0)
        columns = np.broadcast_arrays(  # in the order of the fields
            a,
            b,
            stats.cost,
            rollouts + prior_rollouts,
            (PRIOR_NORMS + relative_norm_sum) / (PRIOR_NORMS + norms),
            PRIOR_NORMS + norms,
            gap,
            within,
            self.norm_unit,
            estimates.rewards.unit,
        )
        return [PromptEvidence(*row) for row in np.column_stack(columns).tolist()]


def _signals(a: float, b: float, successes: Sequence[bool]) -> tuple[float, float]:
    """Return E[p (1 - p)] under Beta(a, b), and an estimate from the outcomes whose mean it is under that prior."""
    p, within, n, k = a / (a + b), (a + b) / (a + b + 1), len(successes), sum(successes)
    return within * p * (1 - p), k * (n - k) / n / (n - 1) if n > 1 else within * (k - p) ** 2


def _running_mean(usual: float, value: float) -> tuple[float, float]:
    """Return a running mean after `value`, and the value relative to the mean before, both with a bounded change."""
    relative = min(max(value / usual, 1 / MAX_CHANGE), MAX_CHANGE) if usual else 1.0
    return (usual or value) * (1 + UNIT_RATE * (relative - 1)), relative
