"""Records what this process does, for `metrics.timeline`. `stream/report/trace.py` joins the records of all processes.

A span has a name and lies on a track, which one thread or task uses at a time. Spans on a track nest. Every beginning
and end is a line that is written at once, so a killed process loses nothing. Outside `recording`, the functions return
at once. Spans are meant for batches and phases, not for tokens or rollouts.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

import msgspec

log = logging.getLogger(__name__)

FOLDER = "timeline"
"""Folder in the run directory with a file for every start of a process."""
SPANS, KERNELS = ".jsonl", ".kernels.json"
"""Endings of a process's own file, and of the trace of torch's profiler that belongs to it."""
MAIN = "main"
"""Track of what a process does from its start on."""


class Mark(msgspec.Struct, array_like=True):
    """The beginning or the end of a span."""

    time_us: int
    """Time since 1970."""
    track: str
    name: str
    """Name of the span that begins; empty at the end of the track's innermost one."""
    figures: dict[str, int]


class _Recorder:
    def __init__(self) -> None:
        self.file: BinaryIO | None = None
        self.stem: Path | None = None
        self._lock = threading.Lock()
        self._offset_s = 0.0
        """The wall clock, which hosts and torch's profiler share, minus the monotonic one, which is never set back."""

    def open(self, stem: Path) -> None:
        try:
            stem.parent.mkdir(parents=True, exist_ok=True)
            self.file = open(f"{stem}{SPANS}", "ab", buffering=0)  # noqa: SIM115
        except OSError as error:
            log.warning("this process is not in the timeline: %s", error)
            return
        self.stem, self._offset_s = stem, time.time() - time.monotonic()

    def write(self, track: str, name: str, figures: dict[str, int], ago_s: float = 0.0) -> None:
        mark = Mark(round(1e6 * (time.monotonic() - ago_s + self._offset_s)), track, name, figures)
        try:
            with self._lock:
                if self.file:
                    self.file.write(msgspec.json.encode(mark) + b"\n")
        except OSError as error:
            log.warning("the timeline of this process ends here: %s", error)
            self.close()

    def close(self) -> None:
        with self._lock, suppress(OSError):
            file, self.file, self.stem = self.file, None, None
            if file:
                file.close()


_recorder = _Recorder()


@contextmanager
def recording(run: Path, process: str) -> Iterator[None]:
    """Record the spans of this process in the run directory. If that fails, the process goes on without."""
    _recorder.open(run / FOLDER / f"{process.replace('/', '-')}.{time.time_ns()}")
    try:
        yield
    finally:
        end(MAIN)
        _recorder.close()


def kernels_file() -> Path | None:
    """Return the path for a trace of torch's profiler, or None if nothing is recorded."""
    return Path(f"{_recorder.stem}{KERNELS}") if _recorder.stem else None


def begin(track: str, name: str, **figures: int) -> None:
    if _recorder.file:
        _recorder.write(track, name, figures)


def end(track: str, **figures: int) -> None:
    """End the innermost span of the track, if it has one."""
    if _recorder.file:
        _recorder.write(track, "", figures)


def switch(track: str, name: str, **figures: int) -> None:
    """Begin a span in place of the track's innermost one."""
    end(track)
    begin(track, name, **figures)


def add(track: str, name: str, seconds: float, **figures: int) -> None:
    """Record a span that has just ended."""
    if _recorder.file:
        _recorder.write(track, name, figures, seconds)
        _recorder.write(track, "", {})


@contextmanager
def span(track: str, name: str, **figures: int) -> Iterator[None]:
    """Record a block, or as a decorator every call of a function that is not async."""
    begin(track, name, **figures)
    try:
        yield
    finally:
        end(track)
