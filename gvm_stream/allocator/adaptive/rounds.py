"""A group under a `TargetRule`: its next round, and its coefficients once it has stopped."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import numpy as np

from gvm_stream.allocator.adaptive.rule import TargetProgress
from gvm_stream.allocator.coefficients import weighted_rloo
from gvm_stream.allocator.open_group import OpenGroup
from gvm_stream.allocator.planner import Decision, GroupCoefficients
from gvm_stream.allocator.statistics.sampling_variance import GroupVariance
from gvm_stream.allocator.types import ClosedGroup
from gvm_stream.common.reward_signal import GroupRewards

MAX_MISSING = 4
"""Number of rollouts without a verdict for each scored one at which a group gives up its variance target."""


def next_round(group: OpenGroup) -> Decision:
    """Return the next round of a group whose rollouts have all ended, or its exit. Rollouts without a verdict are
    replaced, unless nearly all are, or the group has a single round."""
    rule = group.target_rule
    progress = None if group.shadow else group.progress()
    if not (rule and progress):
        return Decision(group, exit="all_ended")
    if not progress.lacking:
        return Decision(group, exit="variance_target" if progress.variance_ratio <= 1 else "max_rollouts")
    if not rule.rounds:
        return Decision(group, exit="all_ended")
    scored = len(progress.weights)
    missing = group.size - scored
    if group.failed == group.size or missing >= MAX_MISSING * (scored + 2):
        return Decision(group, exit="missing_verdicts")
    group.missing = missing
    return Decision(group, more=progress.lacking)


def coefficients_at_target(group: OpenGroup, outcomes: GroupRewards) -> GroupCoefficients | None:
    """Return the coefficients of a group whose weights add up to 1; None for any other."""
    rule, progress = group.target_rule, group.progress()
    if not (rule and progress) or progress.lacking:
        return None
    weights = progress.weights
    variance_ratio = None if group.shadow else progress.variance_ratio
    if not rule.baseline:
        coefficients = weighted_rloo(np.array(outcomes.rewards, float), np.array(weights))
        return GroupCoefficients(coefficients.tolist(), variance_ratio=variance_ratio)

    coefficients = rule.baseline.coefficients(outcomes.rewards, outcomes.successes, weights)
    if not rule.subsampling:
        return GroupCoefficients(coefficients.tolist(), weights=weights, variance_ratio=variance_ratio)

    train_probs = rule.subsampling.probabilities(coefficients, np.array(weights), group.counted_outcomes())
    is_trained = train_probs > rule.subsampling.random
    return GroupCoefficients(
        np.where(is_trained, coefficients / train_probs, 0.0).tolist(),
        weights=weights,
        variance_ratio=variance_ratio,
        train_probs=train_probs.tolist(),
    )


def with_progress(
    groups: Sequence[tuple[OpenGroup, ClosedGroup]], variances: Mapping[int, GroupVariance]
) -> list[tuple[GroupVariance, TargetProgress | None]]:
    """Return the variances of the groups, each with its progress unless it is a control group."""
    return [
        (variances[group.number], None if group.shadow else group.progress())
        for group, _ in groups
        if group.number in variances
    ]
