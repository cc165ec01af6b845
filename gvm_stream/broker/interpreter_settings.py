"""Interpreter and memory settings for the allocator's process, which moves many payloads through memory while a thread
writes them to the disk."""

from __future__ import annotations

import gc
import sys

from threadpoolctl import threadpool_limits

from gvm_stream.common.processes.system import keep_freed_memory

SWITCH_S = 5e-4
"""Switch interval of the interpreter in seconds. While the event loop is busy, the writing thread waits this long each
time it needs the interpreter's lock, which is about ten times per commit. Python's default of 5 ms suits programs with
many computing threads."""
COLLECT = 20_000, 20, 20
"""Thresholds of the garbage collector: the number of new containers before it searches the newest for cycles, and the
numbers of such searches before it searches older ones. This process creates hardly any cycles, and with a first
threshold of 700 the searches take a twelfth of its time."""
KEPT_BYTES = 512 << 20
"""Amount of freed memory that the process keeps. It allocates and frees payloads by the hundred megabytes."""


def tune() -> None:
    """Apply these settings to the running process."""
    threadpool_limits(1)  # its matrices are small, and idle threads of BLAS spin on the cores of the learner
    gc.freeze()
    gc.set_threshold(*COLLECT)
    sys.setswitchinterval(SWITCH_S)
    keep_freed_memory(KEPT_BYTES)
