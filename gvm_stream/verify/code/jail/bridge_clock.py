"""Tells the supervisor how much CPU time the bridge takes, so that it is not counted against the program.

Only the process of the tests is believed. It writes to its standard input, a file that the program does not have.
"""

from __future__ import annotations

import os
import time

STEP_S = 0.01
"""Time that is worth a report."""
REPORT_SIZE = 16
"""Size of a report in bytes. The job, which the file holds before, is larger."""


class BridgeClock:
    def __init__(self, *, reports: bool) -> None:
        self._file = os.dup(0) if reports else None  # pytest redirects standard input
        self._running = self.delayed = False
        self._total_s = self._reported_s = self._since = 0.0

    def switch(self, running: bool) -> bool:
        """Start or stop the clock. Return whether it was running."""
        before, self._running = self._running, running
        if self._file is not None:
            now = time.process_time()
            self._total_s += now - self._since if before else 0.0
            self._since = now
            if self._total_s > self._reported_s + STEP_S:
                self._report()
        return before

    def set_delayed(self, delayed: bool) -> None:
        """Say whether a large message is under way, whose time is not known until it is done."""
        if delayed != self.delayed:
            self.switch(self._running)
            self.delayed = delayed
            self._report()

    def _report(self) -> None:
        if self._file is not None:
            self._reported_s = self._total_s
            os.pwrite(self._file, b"%14.4f %d" % (self._total_s, self.delayed), 0)


def read_report(file: int) -> tuple[float, bool]:
    """Return the time of the bridge in the process of the tests, and whether a large message is under way."""
    if os.fstat(file).st_size != REPORT_SIZE:
        return 0.0, False
    seconds, delayed = os.pread(file, REPORT_SIZE, 0).split()
    return float(seconds), delayed == b"1"
