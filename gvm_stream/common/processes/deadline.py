"""The deadline of a wait for the allocator, kept in a file so that a restarted process does not begin its wait again.

Whoever restarts the process names the file in an environment variable. Without one, every start has the whole time.
"""

from __future__ import annotations

import os
import tempfile
import time
from contextlib import suppress
from pathlib import Path

from gvm_stream.common.files import write_atomically
from gvm_stream.errors import StreamError

DEADLINE_FILE = "GVM_STREAM_DEADLINE_FILE"


class Deadline:
    def __init__(self, file: Path | None = None) -> None:
        self._file = file

    @classmethod
    def of_process(cls) -> Deadline:
        """Return the deadline that this process shares with its earlier starts. torchrun needs no variable."""
        if name := os.environ.get(DEADLINE_FILE):
            return cls(Path(name))
        if (restarts := os.environ.get("TORCHELASTIC_RESTART_COUNT")) is None or os.environ.get("RANK") != "0":
            return cls()
        deadline = cls(Path(tempfile.gettempdir(), f".gvm-stream-deadline-{os.getppid()}"))
        if restarts == "0":  # an earlier launcher may have had the same process id
            deadline.clear()
        return deadline

    def begin(self, seconds: float) -> float:
        """Return the seconds that are left of a wait of this length, which begins now unless it has begun before."""
        if (left := self.seconds_left()) is not None:
            return min(left, seconds)
        if self._file:
            with suppress(StreamError):
                write_atomically(self._file, str(time.time() + seconds).encode())
        return seconds

    def seconds_left(self) -> float | None:
        """Return the time until the deadline, or None if no wait has begun."""
        with suppress(OSError, ValueError):
            return float(self._file.read_text()) - time.time() if self._file else None
        return None

    def clear(self) -> None:
        if self._file:
            with suppress(OSError):
                self._file.unlink()


def until(seconds: float) -> str:
    """Return the end of a wait in words, by the clock of the log."""
    seconds = max(0.0, min(seconds, 1e9))  # the limit may be infinite
    return f"until {time.strftime('%H:%M:%S', time.localtime(time.time() + seconds))} ({seconds:.0f} s from now)"
