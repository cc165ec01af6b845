"""When the allocator saves a snapshot: with each checkpoint, and before the journal takes long to replay."""

from __future__ import annotations

import math

REPLAY_S = 1.0
"""CPU seconds that the journal since the last snapshot may take to replay. They are measured while it is written."""
MANY_PROMPTS, PROMPTS_PER_S = 100_000, 30_000
"""A snapshot takes longer with more prompts. Beyond `MANY_PROMPTS`, each `PROMPTS_PER_S` add `REPLAY_S` again."""


class SnapshotSchedule:
    def __init__(self, prompts: int) -> None:
        self._limit_s = REPLAY_S * (1 + max(prompts - MANY_PROMPTS, 0) / PROMPTS_PER_S)
        self.replay_s = 0.0
        """CPU seconds that a replay would take now."""
        self._checkpoint = 0
        """Number of batches in the newest checkpoint."""

    @property
    def is_due(self) -> bool:
        return self.replay_s >= self._limit_s

    def checkpointed(self, step: int) -> None:
        if step != self._checkpoint:  # a learner that waits repeats its message
            self._checkpoint = step
            self.request()

    def request(self) -> None:
        self.replay_s = math.inf
