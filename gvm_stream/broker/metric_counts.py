"""Counts closed groups, evaluations and stale rollouts for the metrics."""

from __future__ import annotations

import logging
import math
from collections import Counter
from collections.abc import Sequence

from gvm_stream.allocator.types import ClosedGroup
from gvm_stream.broker.history.rows import EvalRow
from gvm_stream.stream.metrics import Metrics
from gvm_stream.stream.report.heldout_scores import Measure

log = logging.getLogger(__name__)


class Tally:
    """Closed groups that are not in the metrics yet. They are added only once per heartbeat, to save time in an
    allocator that takes tens of thousands of rollouts a second."""

    def __init__(self) -> None:
        self._groups: list[ClosedGroup] = []

    def ended(self, groups: Sequence[ClosedGroup]) -> None:
        """Add groups that have closed."""
        self._groups += groups

    def show(self, metrics: Metrics) -> None:
        """Add the groups that have closed since the last call to the metrics."""
        groups, self._groups = self._groups, []
        metrics.observe_counts("gvm_group_tokens", Counter([group.tokens for group in groups]))
        ends = Counter([(len(group.members), group.successes, group.stop) for group in groups])
        for (rollouts, successes, stop), number in ends.items():
            metrics.observe_counts("gvm_group_rollouts", {rollouts: number})
            if rollouts:
                metrics.observe_counts("gvm_acceptance", {successes / rollouts: number})
            metrics.count("gvm_exits", number, label=stop)


def show_evaluation(metrics: Metrics, row: EvalRow, measure: Measure) -> None:
    """Put a finished evaluation into the metrics and the log."""
    if not row.valid:
        verdicts = f"only {row.samples} of its {row.planned} responses have a verdict"
        log.warning("the evaluation after %d batches does not count: %s", row.step, verdicts)
        return
    metrics.set("gvm_heldout_accuracy", row.accuracy)
    metrics.set("gvm_heldout_reward", math.nan if row.reward is None else row.reward)
    for name, part in row.sets.items():
        metrics.set("gvm_heldout_set_accuracy", part.accuracy, name)
    parts = ", ".join(f"{name} {part.score(measure):.3f}" for name, part in row.sets.items())
    log.info("held-out %s after %d batches: %.3f%s", measure, row.step, row.score(measure), f" ({parts})" * bool(parts))


def count_stale(metrics: Metrics, groups: Sequence[ClosedGroup], stale: set[int]) -> None:
    """Record length and acceptance rate of stale rollouts, which show whether long responses or hard prompts become
    stale."""
    for group in groups if stale else ():
        acceptance = group.successes / (group.successes + group.failures)
        for member in group.members:
            if member.rollout_id in stale:
                metrics.observe("gvm_stale_acceptance", acceptance)
                metrics.observe("gvm_stale_response_tokens", member.tokens)
