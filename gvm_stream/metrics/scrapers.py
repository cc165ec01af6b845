"""The Prometheus servers that read a process. It waits for them at its end, or they could not tell that from a crash."""

from __future__ import annotations

import time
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
        since = time.monotonic()
        with self._changed:
            while behind := [began for began in self._began.values() if began < since]:
                if not self._changed.wait(max(behind) + MAX_INTERVAL_S - time.monotonic()):
                    return
