"""The weights that a run of gvm-stream publishes, kept with their times, to be judged after the run."""

from __future__ import annotations

import os
import subprocess
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import psutil


def family_of(pid: int) -> list[psutil.Process]:
    return [root := psutil.Process(pid), *root.children(recursive=True)]


def cpu_seconds(pid: int) -> float:
    """Return the CPU seconds of a process and its descendants, with those that have ended."""
    total = 0.0
    for process in family_of(pid):
        with suppress(psutil.NoSuchProcess):
            total += sum(process.cpu_times()[:4])
    return total


def published(
    command: Sequence[str], run: Path, limit: float, interval: float, *, cpu: bool = False
) -> dict[float, Path]:
    """Run `command`, whose run directory is `run`, for `limit` seconds. Return trained weights at least `interval`
    seconds apart, and the last ones, by the seconds at which they were written. With `cpu`, all are CPU seconds."""
    kept: dict[float, Path] = {}
    started = time.time()
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
        while True:
            now = cpu_seconds(process.pid) if cpu else time.time() - started
            over = now > limit
            with suppress(ValueError, OSError):  # there are none yet, or not any more
                newest = max((run / "weights").glob("v*.safetensors"))
                seconds = now if cpu else newest.stat().st_mtime - started
                if int(newest.stem[1:]) and seconds > max(kept, default=0) + (0 if over else interval):
                    os.link(newest, link := run.parent / newest.name)
                    kept[seconds] = link
            if over:
                break
            with suppress(subprocess.TimeoutExpired):
                raise SystemExit(f"{' '.join(command)} has ended with status {process.wait(0.5)}")
        process.terminate()
    return kept
