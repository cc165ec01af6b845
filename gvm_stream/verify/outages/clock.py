"""Times without the outages in them, which say nothing about what a rollout costs."""

from __future__ import annotations

from collections import deque

import anyio

from gvm_stream.verify.stats import PoolStats


class WorkClock:
    def __init__(self, stats: PoolStats) -> None:
        self._stats, self._read = stats, (0.0, 0)
        self._outages: deque[tuple[float, float]] = deque(maxlen=64)
        """Disjoint intervals, in order."""
        self.seconds, self.verdicts = 0.0, 0
        """Working time of the pool, and its verdicts in that time."""

    def exclude(self, start: float) -> None:
        """Count the time from `start` until now as an outage."""
        while self._outages and self._outages[-1][1] >= start:
            start = min(start, self._outages.pop()[0])
        self._outages.append((start, anyio.current_time()))

    def since(self, start: float) -> float:
        paused = sum(end - max(begin, start) for begin, end in self._outages if end > start)
        return max(0.0, anyio.current_time() - start - paused)

    def read_pool(self, *, counts: bool) -> None:
        """Add or skip what the pool has done since the last call."""
        (seconds, verdicts), self._read = self._read, (self._stats.total_seconds, self._stats.verdicts)
        if counts:
            self.seconds += self._read[0] - seconds
            self.verdicts += self._read[1] - verdicts
