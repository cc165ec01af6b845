"""A congestion window for the calls of a busy engine.

Several failures in a row shrink the window to the calls that are still running; scattered ones are no congestion.
Further calls wait in line, and each takes the place of one that ends.

After a pause, the window grows by one call. If that fails too, the pause doubles; otherwise the
growth doubles. An engine that queues calls until they time out shows no failure in time, so it also gets a ceiling.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager

import anyio

FIRST_PAUSE_S, LONGEST_PAUSE_S = 0.02, 2.0
"""Bounds of the pause after a failure."""
IN_A_ROW = 5
"""Number of calls, by the order of their starts, whose failure shows congestion."""
REMEMBERED_FAILURES = 256
CEILING_GROWTH = 1 / 8
"""Number of calls by which the ceiling rises with each call that returns."""


class CongestionWindow:
    def __init__(self) -> None:
        self.running: list[float] = []
        """Start times of the running calls, oldest first."""
        self._started = 0
        self._failed: deque[int] = deque(maxlen=REMEMBERED_FAILURES)
        """Numbers of the calls that have failed last."""
        self._size = self._ceiling = math.inf
        self._growth, self._grows_at = 1, -math.inf
        self._pause_s = self._least_pause_s = FIRST_PAUSE_S
        self._held_until = -math.inf
        self._line, self._ended = anyio.Lock(), anyio.Event()

    async def wait_for_room(self) -> None:
        if self._size == self._ceiling == math.inf and self._held_until <= anyio.current_time():
            return
        async with self._line:
            while (running := len(self.running)) >= min(self._size, self._ceiling):
                self._ended = anyio.Event()
                with anyio.CancelScope(deadline=self._grows_at if running < self._ceiling else math.inf) as pause:
                    await self._ended.wait()
                if pause.cancelled_caught:
                    self._grow()
            until = anyio.current_time()
            while until < self._held_until:  # noqa: ASYNC110  (a deadline that may be extended)
                await anyio.sleep_until(until := self._held_until)

    def hold(self, seconds: float) -> None:
        """Keep the calls in line waiting for so long, whatever the size of the window."""
        self._held_until = max(self._held_until, anyio.current_time() + seconds)

    @contextmanager
    def call(self) -> Iterator[int]:
        """Count a call as running, and give its number."""
        self._started += 1
        self.running.append(began := anyio.current_time())
        try:
            yield self._started
        finally:
            self.running.remove(began)
            self._ended.set()

    def shrink(self, number: int, seconds: float) -> None:
        """Back off if a call that has failed in `seconds` ends a row. Pauses last until the next can be seen."""
        self._failed.append(number)
        first_probe = self._growth == 2 and len(self.running) + 1 >= self._size  # it only confirms the last row
        if not (first_probe or all(number - earlier in self._failed for earlier in range(IN_A_ROW))):
            return
        self._least_pause_s = min(max(FIRST_PAUSE_S, 2 * seconds), LONGEST_PAUSE_S)
        if self._growth > 1 or self._size == math.inf:  # failures within one pause count once
            self._pause(2 * self._pause_s)
        self._size, self._growth = min(self._size, len(self.running)), 1

    def allow(self, calls: int) -> None:
        """Undo the back-off from a failure that was no congestion: the engine has room for so many calls."""
        self._size = max(self._size, calls)
        self._pause(FIRST_PAUSE_S)

    def lower_ceiling(self, too_many: int) -> None:
        self._ceiling = min(self._ceiling, too_many / 2)

    def raise_ceiling(self) -> None:
        self._ceiling += CEILING_GROWTH

    def _grow(self) -> None:
        self._pause(self._pause_s / 4 if self._growth > 1 else self._pause_s)
        self._size, self._growth = self._size + self._growth, 2 * self._growth

    def _pause(self, seconds: float) -> None:
        self._pause_s = min(max(seconds, self._least_pause_s), LONGEST_PAUSE_S)
        self._grows_at = anyio.current_time() + self._pause_s
