"""A warning for training loops whose reward has begun to reject everything."""

from __future__ import annotations

import logging

from gvm_stream.allocator.arrays import Bools

log = logging.getLogger(__name__)

MEMORY = 256
"""Number of rollouts that the earlier pass rate is taken from."""
MIN_FAILURES, MIN_EXPECTED = 64, 32
"""Failures in a row, and successes that the earlier pass rate predicts for them, which are not put down to chance."""


class RewardWatch:
    def __init__(self) -> None:
        self._rollouts = self._successes = 0.0
        """Discounted numbers up to the last success."""
        self._failures, self._warned = 0, False

    def observe(self, successes: Bools) -> None:
        """Count the scored rollouts of a batch or a group. Warn once for each outage."""
        self._failures += len(successes)
        if successes.any():
            keep = (1 - 1 / MEMORY) ** self._failures
            self._rollouts = keep * self._rollouts + self._failures
            self._successes = keep * self._successes + int(successes.sum())
            self._failures, self._warned = 0, False
        expected = self._failures * self._successes / (self._rollouts + MIN_FAILURES)  # few rollouts predict little
        if not self._warned and self._failures >= MIN_FAILURES and expected >= MIN_EXPECTED:
            self._warned = True
            log.warning(
                "the reward may have stopped working: none of the last %d rollouts is a success, and %.0f %% were "
                "before; check any service that it depends on",
                self._failures,
                100 * self._successes / self._rollouts,
            )
