"""Counts closed groups for the metrics. It collects them as they close and updates the metrics only once per heartbeat,
to save time in an allocator that takes tens of thousands of rollouts a second."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from gvm_stream.allocator.types import ClosedGroup
from gvm_stream.metrics import Metrics


class Tally:
    """Closed groups that are not in the metrics yet."""

    def __init__(self) -> None:
        self._groups: list[ClosedGroup] = []

    def ended(self, groups: Sequence[ClosedGroup]) -> None:
        """Add groups that have closed."""
        self._groups += groups

    def show(self, metrics: Metrics) -> None:
        """Add the groups that have closed since the last call to the metrics."""
        groups, self._groups = self._groups, []
        metrics.observe_counts("gvm_group_tokens", Counter([group.tokens for group in groups]))
        ends = Counter([(len(group.members), group.successes, group.exit) for group in groups])
        for (rollouts, successes, exit), number in ends.items():
            metrics.observe_counts("gvm_group_rollouts", {rollouts: number})
            if rollouts:
                metrics.observe_counts("gvm_acceptance", {successes / rollouts: number})
            metrics.count("gvm_exits", number, label=exit)
