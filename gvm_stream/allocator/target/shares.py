"""Divides the variance target among the prompts of a batch, and corrects the division by what earlier batches gave."""

from __future__ import annotations

import math
from collections.abc import Sequence

import msgspec
import numpy as np

from gvm_stream.allocator.arrays import Floats
from gvm_stream.allocator.estimates.table import Estimates
from gvm_stream.allocator.policies import PromptStats
from gvm_stream.allocator.settings import Settings
from gvm_stream.allocator.statistics.sampling_variance import GroupVariance
from gvm_stream.allocator.target.model import VarianceModel
from gvm_stream.allocator.target.rule import PromptEvidence, TargetProgress, TargetRule, predicted_variance

PRIOR_ROLLOUTS, PRIOR_NORMS = 1.0, 0.25
"""Weights of the predicted cost and of the usual squared norm in a prompt's evidence, in rollouts."""
CORRECTION_GROUPS = (128, 512)
"""Numbers of groups over which a miss of the target is made good: at first, and in the long run."""
MAX_CORRECTION = math.log(4)
MAX_CHANGE = 4.0
"""Greatest factor by which a batch counts more or less than usual, so that no outlier outweighs all others."""
UNIT_RATE = 0.1


class TargetShares(msgspec.Struct):
    model: VarianceModel = msgspec.field(default_factory=VarianceModel)
    correction: float = 0.0
    """Logarithm of the factor on all group sizes. It makes up for control groups, and for errors of the model."""
    groups: int = 0
    variance_unit: float = 0.0
    """Usual variance of a uniform group."""
    norm_unit: float = 0.0
    """Usual squared gradient norm."""

    def rules(self, view: PromptStats, estimates: Estimates, settings: Settings, *, rounds: bool) -> list[TargetRule]:
        evidence, slopes = self._evidence(view, estimates), self.model.slopes
        variance = view.weight**2 * np.array([predicted_variance(slopes, one.predictors()) for one in evidence])
        scale = math.exp(self.correction) * _scale(variance, np.array([one.cost for one in evidence]), settings)
        return [
            TargetRule(one, slopes, scale * weight, view.min_rollouts, view.max_rollouts, rounds)
            for one, weight in zip(evidence, view.weight.tolist(), strict=True)
        ]

    def observe(self, target: float, groups: Sequence[tuple[GroupVariance, TargetProgress | None]]) -> None:
        """Learn from the groups of a batch. Control groups have no progress."""
        if not 0 < (uniform := sum(sum(group.uniform) for group, _ in groups)) < math.inf:
            return
        count = len(groups)
        self.norm_unit, _ = _follow(self.norm_unit, sum(group.norm for group, _ in groups) / count)
        self.variance_unit, weight = _follow(self.variance_unit, uniform / count)
        miss = weight * (sum(group.variance for group, _ in groups) / uniform / target - 1)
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

    def _evidence(self, view: PromptStats, estimates: Estimates) -> list[PromptEvidence]:
        rollouts, norms, total = estimates.totals(view.prompts)
        norm = (PRIOR_NORMS + (total / self.norm_unit if self.norm_unit else norms)) / (PRIOR_NORMS + norms)
        # Until lengths are known, `cost` is a guess, and all prompts would seem to differ from it in the same way.
        rollouts = rollouts + (PRIOR_ROLLOUTS if estimates.knows_costs else math.inf)
        columns = *view.posterior.matched(), view.cost, rollouts, norm, PRIOR_NORMS + norms, *(view.grades or (1, 0))
        table = np.column_stack(np.broadcast_arrays(*columns, self.norm_unit, estimates.rewards.unit))
        return [PromptEvidence(*row) for row in table.tolist()]


def _scale(variance: Floats, cost: Floats, settings: Settings) -> float:
    """Return the `TargetRule.scale` at which groups within the bounds are expected to meet the target."""
    allowed, shape = variance.sum() / (settings.control_rollouts - 1), np.sqrt(variance / cost)
    fewest, most = settings.min_rollouts - 1, settings.max_rollouts - 1
    low, high = fewest / float(shape.max()), most / float(shape.min())
    while high > 1.001 * low:
        middle = math.sqrt(low * high)
        met = (variance / (middle * shape).clip(fewest, most)).sum() <= allowed * (1 + 1e-9)
        low, high = (low, middle) if met else (middle, high)
    return high


def _follow(usual: float, value: float) -> tuple[float, float]:
    """Return a running mean after `value`, and the value relative to the mean before, both with a bounded change."""
    relative = min(max(value / usual, 1 / MAX_CHANGE), MAX_CHANGE) if usual else 1.0
    return (usual or value) * (1 + UNIT_RATE * (relative - 1)), relative
