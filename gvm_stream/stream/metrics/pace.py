"""The learner's recent pace. A counter that moves once per batch has no useful rate if batches take minutes."""

from __future__ import annotations

import math

WINDOW_S = 30.0
"""Least time that the recent batches span."""


class Pace:
    """One thread may add batches while another reads. Callers pass the time as `now`."""

    def __init__(self, now: float) -> None:
        self._ends = [(now, 0)]
        """Time and trained tokens of the recent batches, after those of the batch before them."""

    def batch_done(self, now: float, tokens: int) -> None:
        ends = [*self._ends, (now, tokens)]
        while ends[1][0] <= now - WINDOW_S:
            del ends[0]
        self._ends = ends

    def read(self, now: float) -> tuple[float, float]:
        """Return the seconds per batch and the trained tokens per second, or NaN before the first batch. Both get worse
        while the next batch is overdue."""
        (start, _), *batches = self._ends
        if not batches:
            return math.nan, math.nan
        seconds = max(batches[-1][0] - start, now - batches[0][0], 1e-9)
        return seconds / len(batches), sum(tokens for _, tokens in batches) / seconds
