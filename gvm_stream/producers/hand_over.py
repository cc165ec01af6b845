"""Passes an engine's completions on in batches, without holding any until the end of a slow step."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable

from gvm_stream.producers.engines.base import Completion


class HandOver:
    """Calls `send` at most once in `interval_s`, unless it is flushed. A timer sends what had to wait."""

    def __init__(self, send: Callable[[list[Completion]], None], interval_s: float) -> None:
        self._send, self._interval_s = send, interval_s
        self._held: list[Completion] = []
        self._due_at, self._lock = -math.inf, threading.RLock()
        self._timer: threading.Timer | None = None

    def put(self, completions: list[Completion]) -> None:
        with self._lock:
            self._held += completions
            if (wait_s := self._due_at - time.monotonic()) <= 0:
                self.flush()
            elif self._held and not self._timer:
                self._timer = threading.Timer(wait_s, self.flush)
                self._timer.start()

    def flush(self) -> None:
        with self._lock:
            if self._timer:
                self._timer.cancel()
            if self._held:
                self._send(self._held)
                self._held, self._timer, self._due_at = [], None, time.monotonic() + self._interval_s
