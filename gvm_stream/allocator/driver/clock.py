"""Deadlines that stand still during a training step, which may block the event loop or take the engine's device."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager

import anyio


class WaitingClock:
    """Counts the seconds spent within `running()`."""

    def __init__(self) -> None:
        self._stopped_at = 0.0
        self._origin = math.inf
        """Time of the event loop that corresponds to 0 on this clock; infinite while it stands still."""
        self._deadlines: dict[anyio.CancelScope, float] = {}

    def now(self) -> float:
        return max(self._stopped_at, anyio.current_time() - self._origin)

    @contextmanager
    def running(self) -> Iterator[None]:
        self._set_origin(anyio.current_time() - self._stopped_at)
        try:
            yield
        finally:
            self._stopped_at = self.now()
            self._set_origin(math.inf)

    @contextmanager
    def move_on_after(self, seconds: float) -> Iterator[anyio.CancelScope]:
        deadline = self.now() + seconds
        with anyio.CancelScope(deadline=self._origin + deadline) as scope:
            self._deadlines[scope] = deadline
            try:
                yield scope
            finally:
                del self._deadlines[scope]

    def _set_origin(self, origin: float) -> None:
        self._origin = origin
        for scope, deadline in self._deadlines.items():
            scope.deadline = origin + deadline
