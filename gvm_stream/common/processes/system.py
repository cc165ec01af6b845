"""System calls that not every Python or kernel has, each with a fallback.

conda's Python is built without pidfds and memfds, older kernels and sandboxed ones refuse them, and other systems lack
more. `verify/code/jail/` has the calls for which there is no fallback.
"""

from __future__ import annotations

import ctypes
import os
import signal
import tempfile
import threading
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import IO

import psutil

PARENT = "GVM_STREAM_PARENT"
"""Variable that gives a child the process id for `end_with_parent`."""
RANK_STORE = "GVM_STREAM_RANK_STORE"
"""Variable that gives the ranks of a learner on one machine the file in which they meet."""
_PR_SET_PDEATHSIG = 1
_TRIM_THRESHOLD, _TOP_PAD, _MMAP_THRESHOLD = -1, -2, -3
_CGROUP_FILES = {"": ("memory.max", "anon", "shmem"), "memory": ("memory.limit_in_bytes", "total_rss", "total_shmem")}
"""File of the limit and keys of memory.stat, in versions 2 and 1 of control groups."""
_THREAD_HEAP = 64 << 20
"""Size of the heaps that glibc creates for threads. It gives them back unless it asks for so much at a time."""


def cpu_count() -> int:
    """Return the number of CPUs on which this process may run, or that of the machine."""
    try:
        return len(os.sched_getaffinity(0))
    except (AttributeError, OSError):
        return os.cpu_count() or 1


def total_memory() -> int:
    """Return the bytes of main memory of this machine, or the limit of the container or job."""
    return min([psutil.virtual_memory().total, *(limit for limit, _ in cgroup_memory())])


def available_memory() -> int:
    """Return the number of bytes that are available without swapping, within the limit of the container or job."""
    return min([psutil.virtual_memory().available, *(limit - used for limit, used in cgroup_memory())])


def cgroup_memory(root: Path = Path("/")) -> Iterator[tuple[int, int]]:
    """Yield the limit of each control group that this process is in, and what it uses apart from cached files."""
    with suppress(OSError):
        for line in (root / "proc/self/cgroup").read_text().splitlines():
            _, controller, name = line.split(":", 2)
            own = Path(name.lstrip("/"))
            for group in (own, *own.parents) if controller in _CGROUP_FILES else ():
                folder, (limit, *used) = root / "sys/fs/cgroup" / controller / group, _CGROUP_FILES[controller]
                with suppress(OSError, ValueError):  # without a limit, it is "max"
                    stat = dict(map(str.split, (folder / "memory.stat").read_text().splitlines()))
                    yield int((folder / limit).read_text()), sum(int(stat.get(key, 0)) for key in used)


def keep_freed_memory(size: int) -> None:
    """Have this process keep up to `size` bytes that it frees, less than 2 GiB, if it runs on glibc. The system clears
    every returned page before it hands it out again, which takes longer than filling it, above all in a VM."""
    if mallopt := getattr(ctypes.CDLL(None), "mallopt", None):
        mallopt(_TRIM_THRESHOLD, size)
        mallopt(_TOP_PAD, _THREAD_HEAP)
        if not mallopt(_MMAP_THRESHOLD, size // 8):  # larger blocks would leave large gaps
            mallopt(_MMAP_THRESHOLD, _THREAD_HEAP // 2)  # the limit before glibc 2.35


def return_freed_memory() -> None:
    """Give the system what this process has freed, if it runs on glibc."""
    if trim := getattr(ctypes.CDLL(None), "malloc_trim", None):
        trim(ctypes.c_size_t(0))


def memory_file(folder: Path | None = None) -> IO[bytes]:
    """Return an unbuffered file without a name, in memory or else in `folder`, by default the temporary one."""
    try:
        return open(os.memfd_create("gvm-stream"), "r+b", buffering=0)
    except (AttributeError, OSError):
        return tempfile.TemporaryFile(buffering=0, dir=folder)


def sync_data(descriptor: int) -> None:
    """Write the content of a file to its disk; with all its metadata, where that cannot be left out."""
    getattr(os, "fdatasync", os.fsync)(descriptor)


def end_with_parent(number: signal.Signals, parent: int | None = None) -> None:
    """Have this process get the signal `number` when its parent ends, from the kernel or else from a thread. With the
    process id of the `parent`, it also gets it if that has ended already."""
    parent = parent or os.getppid()

    def watch() -> None:
        with suppress(psutil.NoSuchProcess):
            process = psutil.Process(parent)
            while os.getppid() == parent:  # `wait` does not take a zombie for ended
                with suppress(psutil.TimeoutExpired):
                    process.wait(1.0)
        os.kill(os.getpid(), number)

    prctl = getattr(ctypes.CDLL(None), "prctl", None)
    if prctl is None or prctl(_PR_SET_PDEATHSIG, number) != 0 or os.getppid() != parent:
        threading.Thread(target=watch, name="parent", daemon=True).start()


def usable_cpus() -> float:
    """Return the number of CPUs that this process may use, given its affinity and the quota of its container."""
    affinity = cpu_count()
    quota = Path("/sys/fs/cgroup/cpu.max")
    limit, period = quota.read_text().split() if quota.exists() else ("max", "1")
    return affinity if limit == "max" else min(affinity, int(limit) / int(period))
