"""Measures what a program uses together with all processes that it has started."""

from __future__ import annotations

import os

PROCESSES = 64
"""Largest number of processes and threads of a program."""
SCRATCH_MIB = 16
SCRATCH_FILES = 1024


def all_processes() -> list[int]:
    return [int(name) for name in os.listdir("/proc") if name.isdigit()]


def process_excess(processes: list[int], max_cpu_s: float) -> str:
    """Return which limit these processes exceed, or an empty string. Children that they have reaped count, too."""
    threads = ticks = 0
    for process in processes:
        try:
            with open(f"/proc/{process}/stat", "rb") as file:
                fields = file.read().rpartition(b")")[2].split()
        except (FileNotFoundError, ProcessLookupError):  # it has ended
            continue
        ticks += sum(map(int, fields[11:15]))
        threads += int(fields[17])
        if threads > PROCESSES:
            return "too many processes"
    return "out of CPU time" if ticks / os.sysconf("SC_CLK_TCK") > max_cpu_s else ""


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
