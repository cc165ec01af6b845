"""Health of a process: whether its main loop is running and whether it takes part in the run. Probes ask for both."""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager

import trio

TURN_INTERVAL_S = 1.0
PATIENCE_S = 3600.0
"""Time in seconds that loading a model, compiling it, or writing a checkpoint may take."""


class Health:
    """The main loop of a process writes this state, and the thread that answers probes reads it."""

    def __init__(self, bound_s: float, clock: Callable[[], float] = time.monotonic) -> None:
        """`bound_s` is the number of seconds without a turn of the main loop after which the process counts as hanging.
        It is `stream.silence_s` for an event loop, because the process's peers also consider it dead after that time,
        and `stream.progress_s` for a learner, whose turns are micro-batches."""
        self._bound_s, self._clock = bound_s, clock
        self._turned_at = clock()
        self._busy_since: list[float] = []
        self.waiting_for = "its own start"
        """Reason why the process is not ready yet. Empty if it takes part."""

    def turn(self) -> None:
        self._turned_at = self._clock()

    @contextmanager
    def busy(self) -> Iterator[None]:
        """Say that the main loop makes no turns while the block runs, because it loads or writes large files. Blocks
        of several threads may overlap."""
        self._busy_since.append(since := self._clock())
        try:
            yield
        finally:
            self._busy_since.remove(since)
            self.turn()

    @property
    def is_busy(self) -> bool:
        """True inside the block of `busy`, for up to `PATIENCE_S`."""
        return any(self._clock() - since <= PATIENCE_S for since in self._busy_since[:1])

    @asynccontextmanager
    async def turning(self) -> AsyncIterator[None]:
        """Record a turn every second while the block runs, unless something blocks the event loop."""
        self.turn()  # a probe may come before the task has started
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._record_turns)
            yield
            nursery.cancel_scope.cancel()

    async def _record_turns(self) -> None:
        while True:
            self.turn()
            await trio.sleep(TURN_INTERVAL_S)

    def hanging(self) -> str:
        """Return a sentence that says since when the main loop hangs, or an empty string if it is running."""
        silent_s = self._clock() - self._turned_at
        if silent_s <= self._bound_s or self.is_busy:
            return ""
        return f"the main loop has made no turn for {silent_s:.0f} s; at least one in {self._bound_s:g} s was expected"

    def absent(self) -> str:
        """Return a sentence that says why the process takes no part in the run, or an empty string if it does."""
        return self.hanging() or (f"waits for {self.waiting_for}" if self.waiting_for else "")
