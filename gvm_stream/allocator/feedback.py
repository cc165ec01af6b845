"""Feedback from committed batches to the rule: the fit of its variance model, and corrections of its forecasts."""

from __future__ import annotations

import math
from collections.abc import Sequence

import msgspec
import numpy as np

from gvm_stream.allocator.estimates.table import Estimates
from gvm_stream.allocator.estimates.variance import PromptEvidence, VarianceModel
from gvm_stream.allocator.policies import PromptStats
from gvm_stream.allocator.rule import TargetProgress
from gvm_stream.allocator.statistics.sampling_variance import GroupVariance

PRIOR_ROLLOUTS, PRIOR_NORMS = 1.0, 0.25
"""Weights of the predicted cost and of the usual squared norm in a prompt's evidence, in rollouts."""
CORRECTION_GROUPS = (128, 512)
"""Time constant of the feedback in groups: at first, and in the long run."""
MAX_CORRECTION = math.log(4)
MAX_CHANGE = 4.0
"""Greatest factor by which a batch counts more or less than usual, so that no outlier outweighs all others."""
UNIT_RATE = 0.1


class TargetShares(msgspec.Struct):
    model: VarianceModel = msgspec.field(default_factory=VarianceModel)
    correction: float = 0.0
    """Logarithm of the variance over its forecast. It makes up for control groups, and for errors of the model."""
    groups: int = 0
    variance_unit: float = 0.0
    """Usual variance of a uniform group."""
    norm_unit: float = 0.0
    """Usual squared gradient norm."""
    overrun: float = 1.0
    """Usual number of rollouts over that which was planned before the first."""
    prompts: int = 0
    """Number of prompts that the newest batch asked for."""
    miss_unit: float = 0.0
    """Usual variance of a batch of equal groups, in which a pooled miss is counted."""

    def observe(
        self, target: float, groups: Sequence[tuple[GroupVariance, TargetProgress | None]], *, pooled: bool = False
    ) -> None:
        """Learn from the groups of a batch. Control groups have no progress. A `pooled` miss is a difference of sums
        and no ratio, because with a prior baseline a batch can have variance where equal groups have none."""
        if ruled := [progress.weights for _, progress in groups if progress]:
            planned = sum(1 / weights[0] for weights in ruled)
            self.overrun, _ = _follow(self.overrun, sum(map(len, ruled)) / planned)
        if not 0 < (uniform := sum(sum(group.uniform) for group, _ in groups)) < math.inf:
            return
        count = len(groups)
        self.norm_unit, _ = _follow(self.norm_unit, sum(group.norm for group, _ in groups) / count)
        self.variance_unit, weight = _follow(self.variance_unit, uniform / count)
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

    def evidence(self, view: PromptStats, estimates: Estimates) -> list[PromptEvidence]:
        rollouts, norms, total = estimates.totals(view.prompts)
        norm = (PRIOR_NORMS + (total / self.norm_unit if self.norm_unit else norms)) / (PRIOR_NORMS + norms)
        # Until lengths are known, `cost` is a guess, and all prompts would seem to differ from it in the same way.
        rollouts = rollouts + (PRIOR_ROLLOUTS if estimates.knows_costs else math.inf)
        columns = *view.posterior.matched(), view.cost, rollouts, norm, PRIOR_NORMS + norms, *(view.grades or (1, 0))
        table = np.column_stack(np.broadcast_arrays(*columns, self.norm_unit, estimates.rewards.unit))
        return [PromptEvidence(*row) for row in table.tolist()]


def _follow(usual: float, value: float) -> tuple[float, float]:
    """Return a running mean after `value`, and the value relative to the mean before, both with a bounded change."""
    relative = min(max(value / usual, 1 / MAX_CHANGE), MAX_CHANGE) if usual else 1.0
    return (usual or value) * (1 + UNIT_RATE * (relative - 1)), relative
