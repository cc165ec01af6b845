"""The Prometheus servers that read a process. It waits for them at its end, so that they can tell it from a crash."""

from __future__ import annotations

import signal
import time
from contextlib import ExitStack, suppress
from threading import Condition

MAX_INTERVAL_S = 20.0
"""Time after its last scrape from which a server is not waited for."""


class Scrapers:
    def __init__(self) -> None:
        self._began: dict[str, float] = {}
        self._changed = Condition()

    def served(self, address: str, began: float) -> None:
        """Note that a scrape has been answered. `began` is by `time.monotonic`."""
        with self._changed:
            self._began[address] = began
            self._changed.notify_all()

    def wait(self) -> None:
        """Block until each server has read the present values, or is overdue."""
        if not self._began:
            return
        since = time.monotonic()
        with self._changed, ExitStack() as stack:
            with suppress(ValueError):  # outside the main thread
                # The process is ending already, and a request for that must not spoil its exit status.
                stack.callback(signal.signal, signal.SIGTERM, signal.signal(signal.SIGTERM, signal.SIG_IGN))
            while behind := [began for began in self._began.values() if began < since]:
                if not self._changed.wait(max(behind) + MAX_INTERVAL_S - time.monotonic()):
                    return
