"""A variance target under `neyman` or `elimination`, with the leave-one-out baseline and no prompt skipped for it."""

from __future__ import annotations

import math

import numpy as np

from gvm_stream.allocator.adaptive.feedback import RuleFeedback
from gvm_stream.allocator.adaptive.rule import TargetRule
from gvm_stream.allocator.arrays import Floats
from gvm_stream.allocator.estimates.table import Estimates
from gvm_stream.allocator.policies import PromptStats
from gvm_stream.allocator.settings import Settings


def leave_one_out_rules(
    feedback: RuleFeedback, view: PromptStats, estimates: Estimates, settings: Settings, *, rounds: bool
) -> list[TargetRule]:
    evidence, slopes = feedback.evidence(view, estimates), feedback.model.slopes
    variance = view.weight**2 * feedback.model.predict(evidence)
    scale = math.exp(feedback.correction) * _scale(variance, np.array([one.cost for one in evidence]), settings)
    return [
        TargetRule(one, slopes, scale * weight, view.min_rollouts, view.max_rollouts, rounds)
        for one, weight in zip(evidence, view.weight.tolist(), strict=True)
    ]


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
