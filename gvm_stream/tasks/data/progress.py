"""Shows how far the reading of a large data set is, also if another process reads it."""

from __future__ import annotations

import logging
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import TypeVar

import trio

from gvm_stream.common.processes.logs import PROGRESS_S
from gvm_stream.errors import plain

log = logging.getLogger(__name__)

READING = "reading "
"""Beginning of the lines that tell the user how far a file is read."""
QUIET_S = 2.0
"""Seconds from the first row to the first line."""
ROWS_PER_LOOK = 200
FILE = Path("logs", "data.log")
"""File in the run directory through which the lines reach the terminal of `run` and `train`."""
T = TypeVar("T")


def with_progress(rows: Iterable[T], key: str) -> Iterator[T]:
    """Yield the rows of the source `key`. If they take long, write to standard error how many there have been."""
    count, due, shown = 0, 0.0, False
    for count, row in enumerate(rows, 1):
        if count == 1:
            due = time.monotonic() + QUIET_S
        elif count % ROWS_PER_LOOK == 0 and time.monotonic() >= due:
            sys.stderr.write(f"{READING}{key}: {count:,} rows so far\n")
            due, shown = time.monotonic() + PROGRESS_S, True
        yield row
    if shown:
        sys.stderr.write(f"{READING}{key}: all {count:,} rows\n")


def relay_progress(lines: Iterable[str], folder: Path) -> str:
    """Pass on what the process that prepares the run in `folder` says about reading, and return its other lines."""
    others = []
    for line in lines:
        if line.startswith(READING):
            log.info("%s", line.strip())
            with suppress(OSError), (folder / FILE).open("a", encoding="utf-8") as file:
                file.write(line)
        else:
            others.append(line)
    return "".join(others)


async def follow_progress(folder: Path, show: Callable[[str], None]) -> None:
    """Show what `relay_progress` passes on from now on, until this is cancelled."""
    seen = None
    while True:
        lines = []
        with suppress(OSError):
            lines = (folder / FILE).read_text("utf-8", "replace").split("\n")[:-1]
        for line in lines[len(lines) if seen is None else seen :]:
            show(plain(line))
        seen = len(lines)
        await trio.sleep(0.5)
