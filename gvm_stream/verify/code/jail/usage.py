"""Measures what a program uses together with all processes that it has started."""

from __future__ import annotations

import os
import time

from .bridge_clock import read_report

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

PROCESSES = 64
THREADS = 256
"""Largest number of threads in all processes of a program."""
OPEN_FILES = 256
SCRATCH_MIB = 16
SCRATCH_FILES = 4096
WATCH_S = 0.02
"""Time between two checks of a program's usage, in seconds."""
PAGE, TICKS_PER_S = os.sysconf("SC_PAGE_SIZE"), os.sysconf("SC_CLK_TCK")
STATE, OWN_TICKS, ALL_TICKS, THREAD_COUNT, RESIDENT_PAGES = 0, slice(11, 13), slice(11, 15), 17, 21
"""Positions in /proc/PID/stat, after the name."""
AT_WORK = (b"R", b"D")
"""The states of a thread that runs, or that waits for a core or a disk."""
BRIDGE_FACTOR = 3
"""The most time that the bridge takes in the program's process for each second in that of the tests. Packing a value
takes longer than unpacking it."""
SLOW_BRIDGE = "passing values between the tests and the program took too long"
"""The reason for a stop that says nothing about the program."""


class Usage:
    """Compares what one run of a program uses with its limits. What it inherits from the supervisor is not counted.

    Its wall time is that on an idle machine: the time in which it computes, and in which all its threads sleep. Tests
    that run apart, in the first process, have as much CPU time again, and so has the bridge between the two.
    """

    def __init__(self, limits: dict[str, Any], first: int, start_cpu_s: float, files: list[int]) -> None:
        self._limits, self._first, self._start_cpu_s = limits, first, start_cpu_s
        self._input, *self._outputs = files
        self._inherited_pages = int(_fields("/proc/self/stat")[RESIDENT_PAGES])
        self._start = self._last_check = time.monotonic()
        self._slept_s = 0.0

    def excess(self, processes: list[int]) -> str:
        """Return which limit these processes exceed, or an empty string. Children that they have reaped count, too."""
        if len(processes) > PROCESSES:
            return "too many processes"
        found = {process: fields for process in processes if (fields := _fields(f"/proc/{process}/stat"))}
        if sum(int(fields[THREAD_COUNT]) for fields in found.values()) > THREADS:
            return "too many threads"
        threads = [fields for process in found for fields in _threads(process)]
        pages = max((int(fields[RESIDENT_PAGES]) for fields in threads), default=0)
        if (pages - self._inherited_pages) * PAGE > self._limits["memory"]:
            return "out of memory"
        if any(os.fstat(output).st_size >= self._limits["output"] for output in self._outputs):
            return "too much output"
        cpu_s = sum(_seconds(fields[ALL_TICKS]) for fields in found.values()) - self._start_cpu_s
        tests_s = _seconds(found.get(self._first, [])[OWN_TICKS]) if self._limits["tests_apart"] else 0.0
        bridge_s, delayed = read_report(self._input) if self._limits["tests_apart"] else (0.0, False)
        if bridge_s > self._limits["cpu_s"]:
            return SLOW_BRIDGE
        program_s, tests_s = max(cpu_s - tests_s - BRIDGE_FACTOR * bridge_s, 0.0), tests_s - bridge_s
        if max(program_s, tests_s) > self._limits["cpu_s"]:
            return SLOW_BRIDGE if delayed else "out of CPU time"
        now = time.monotonic()
        if not any(fields[STATE] in AT_WORK for fields in threads):
            self._slept_s += min(now - self._last_check, 2 * WATCH_S)  # the supervisor may have waited for a core, too
        self._last_check = now
        if min(program_s + tests_s + self._slept_s, now - self._start) > self._limits["wall_s"]:
            return SLOW_BRIDGE if delayed else "out of time"
        return ""


def all_processes() -> list[int]:
    return [int(name) for name in os.listdir("/proc") if name.isdigit()]


def _seconds(ticks: list[bytes]) -> float:
    return sum(map(int, ticks)) / TICKS_PER_S


def _threads(process: int) -> list[list[bytes]]:
    """Return the fields of each thread. Those of the process show no memory once its first thread has ended."""
    try:
        threads = os.listdir(f"/proc/{process}/task")
    except (FileNotFoundError, ProcessLookupError):
        return []
    return [fields for thread in threads if (fields := _fields(f"/proc/{process}/task/{thread}/stat"))]


def _fields(path: str) -> list[bytes]:
    try:
        with open(path, "rb", buffering=0) as file:
            return file.read().rpartition(b")")[2].split()
    except (FileNotFoundError, ProcessLookupError):  # it has ended
        return []


def scratch_excess(scratch: str) -> str:
    """Return which limit the files in this folder exceed, or an empty string."""
    files = size = 0
    folders = [scratch]
    while folders:
        try:
            with os.scandir(folders.pop()) as entries:
                for entry in entries:
                    files += 1
                    size += entry.stat(follow_symlinks=False).st_size
                    if files > SCRATCH_FILES or size > SCRATCH_MIB << 20:
                        return "too many or too large files"
                    if entry.is_dir(follow_symlinks=False):
                        folders.append(entry.path)
        except (FileNotFoundError, NotADirectoryError):  # the program has just removed it
            continue
        except OSError:
            return "folders that cannot be measured"
    return ""
