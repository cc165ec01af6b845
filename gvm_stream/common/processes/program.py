"""Fast start and exit of a program. With torch imported, Python itself needs seconds for both."""

from __future__ import annotations

import atexit
import gc
import logging
import os
import site
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path

from gvm_stream.common.credentials import hide_in_output, without_values

RARELY = 10_000
"""Number of new objects after which Python looks for garbage."""


def module_command(module: str, environment: Mapping[str, str] = os.environ, folder: str | None = None) -> list[str]:
    """Return the command that runs a module with this process's gvm_stream, in a child with this environment and
    working directory. These may lead to another checkout, as may the import path that a stored reward brings."""
    package = Path(__file__).resolve().parents[2]
    entries = ["", *environment.get("PYTHONPATH", "").split(os.pathsep), *site.getsitepackages()]
    files = [Path(folder or "", entry, package.name, "__init__.py") for entry in entries]
    editable = (finder for finder in sys.meta_path if "__editable__" in getattr(finder, "__module__", ""))
    files += [Path(spec.origin or "") for finder in editable if (spec := finder.find_spec(package.name, None))]
    finds_it = next((file.resolve().parent for file in files if os.path.isfile(file)), None) == package
    launcher = [] if finds_it else [str(Path(__file__).resolve().with_name("same_package.py"))]
    return [sys.executable, *launcher, "-m", module]


def run_program(main: Callable[[], int]) -> int:
    """Call `main` as the main function of this process and return its exit status.

    Python looks for garbage less often, because that takes long while packages are imported. The process ends as soon
    as all functions that are registered with `atexit` have run, without freeing every object first. If `main` raises an
    exception, it ends as usual.
    """
    _replace_closed_streams()
    hide_in_output(sys.stdout, without_values)  # results, such as responses, keep their URLs
    hide_in_output(sys.stderr)
    gc.set_threshold(RARELY)
    os.environ.setdefault("THP_MEM_ALLOC_ENABLE", "1")  # torch takes huge pages, which a new tensor gets faster
    statuses = _statuses()
    statuses.append(main())
    return statuses[-1]


@cache
def _statuses() -> list[int]:
    """Return the list for the exit status. A fork of the fork server has it already."""
    statuses: list[int] = []
    atexit.register(_end, statuses)  # runs last, because functions that are registered later run earlier
    return statuses


@contextmanager
def importing() -> Iterator[None]:
    """Return a context for heavy imports in a program of the user, in which Python looks for garbage less often."""
    before = gc.get_threshold()
    gc.set_threshold(max(RARELY, before[0]) if before[0] else 0)
    try:
        yield
    finally:
        gc.set_threshold(*before)


def _replace_closed_streams() -> None:
    """Open the standard streams that were closed before the start, such as that of `>&-`. Otherwise there is nothing to
    print to, and a file that is opened later takes the number of a closed one."""
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        if getattr(sys, name) is None:
            nowhere = os.open(os.devnull, os.O_RDWR)
            os.set_inheritable(nowhere, True)  # child processes need it, too
            setattr(sys, name, os.fdopen(nowhere, mode))


def _end(statuses: list[int]) -> None:
    if statuses:
        logging.shutdown()
        for stream in (sys.stdout, sys.stderr):
            with suppress(OSError):  # `main` has written to it before, and its status says what became of that
                stream.flush()
        os._exit(statuses[-1])
