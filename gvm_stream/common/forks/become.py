"""Initialises a forked child and runs its module."""

from __future__ import annotations

import faulthandler
import importlib
import os
import runpy
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from resource import RLIMIT_NOFILE, setrlimit

from gvm_stream.common.forks.request import ForkRequest


def become(request: ForkRequest) -> None:
    """Run the module of `request` as a new Python would."""
    sys.orig_argv = [sys.executable, "-m", request.module, *request.arguments]
    sys.argv[1:] = request.arguments
    show_command(sys.orig_argv)
    os.environ.clear()
    os.environ.update(request.environment)
    if os.environ.get("PYTHONFAULTHANDLER"):
        faulthandler.enable()
    setrlimit(RLIMIT_NOFILE, request.open_files)
    os.chdir(request.folder)
    importlib.invalidate_caches()
    if random := sys.modules.get("numpy.random"):  # Python's own generator is seeded by the fork
        random.seed()
    if torch := sys.modules.get("torch"):
        torch.default_generator.seed()
    if not hasattr(sys.modules.get(request.module), "__path__"):
        sys.modules.pop(request.module, None)  # runpy warns of a program that has been imported
    runpy.run_module(request.module, run_name="__main__", alter_sys=True)


def show_command(words: Sequence[str]) -> None:
    """Replace the command line that `ps` shows, as far as the first one has room. Unlike setproctitle, keep the words
    apart. Where the system does not allow it, the command line stays."""
    with suppress(OSError, ValueError), open("/proc/self/mem", "r+b", buffering=0) as memory:
        start, end = map(int, Path("/proc/self/stat").read_text().rpartition(")")[2].split()[45:47])
        memory.seek(start)
        memory.write(os.fsencode("\0".join(words))[: end - start - 1].ljust(end - start, b"\0"))
