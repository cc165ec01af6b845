"""Gives a run its directory, and keeps other runs out of it, also those that start at the same moment."""

from __future__ import annotations

import fcntl
import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from gvm_stream.common.files import INPUTS, require_access
from gvm_stream.errors import ConfigError, StreamError
from gvm_stream.stream.protocol.local_address import has_allocator

LOCK = ".lock"
"""File that `run` and `train` hold a lock on. One that a killed run has left means nothing."""
NO_RUN = (INPUTS, LOCK)
"""What a folder may have without holding a run."""


@contextmanager
def new_folder(wanted: Path) -> Iterator[Path]:
    """Hold `wanted`, or the first of wanted-2, wanted-3, ... that has no run. It is removed if it stays empty."""
    wanted = wanted if wanted.name else wanted.absolute()
    for number in range(1, 10_000):
        folder = wanted if number == 1 else wanted.with_name(f"{wanted.name}-{number}")
        if _holds_run(folder):
            continue
        with _locked(folder) as ours:
            if ours and not _holds_run(folder):  # a run may have come and gone meanwhile
                yield folder
                return
    raise ConfigError(f'run.dir = "{wanted}": there are 10,000 runs beside it; choose another folder')


@contextmanager
def resumed_folder(folder: Path) -> Iterator[Path]:
    """Hold the folder of a run. Raise StreamError if that run is in progress."""
    require_access(folder, write=True)
    with _locked(folder) as ours:
        if not ours or has_allocator(folder):
            raise StreamError(f"the run in {folder} is in progress; expected it to have ended before it is resumed")
        yield folder


def _holds_run(folder: Path) -> bool:
    try:
        return any(name not in NO_RUN for name in os.listdir(folder))
    except OSError as error:
        if not os.path.exists(folder) or isinstance(error, FileNotFoundError):
            return False
        raise ConfigError(f'run.dir = "{folder}" cannot be used as a folder: {error.strerror}') from error


@contextmanager
def _locked(folder: Path) -> Iterator[bool]:
    """Yield whether this process has got the lock of `folder`, which is made if it is missing."""
    missing = [path for path in (folder, *folder.parents) if not os.path.exists(path)]
    with ExitStack() as stack:
        stack.callback(_remove_empty, missing)
        try:
            descriptor = _lock(folder / LOCK)
        except OSError as error:
            raise StreamError(f"{folder} cannot be written: {error.strerror}") from error
        if descriptor is not None:
            stack.callback(os.close, descriptor)
            stack.callback((folder / LOCK).unlink, missing_ok=True)
        yield descriptor is not None


def _lock(path: Path) -> int | None:
    """Return the descriptor of the locked file, or None if another process has the lock."""
    while True:
        path.parent.mkdir(parents=True, exist_ok=True)
        with ExitStack() as stack, suppress(FileNotFoundError):  # its last holder has just removed it
            descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o666)
            stack.callback(os.close, descriptor)
            try:
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                return None
            except OSError:
                pass  # some file systems of clusters have no locks, and a run must still start there
            if os.path.samestat(os.fstat(descriptor), path.stat()):
                stack.pop_all()
                return descriptor


def _remove_empty(folders: list[Path]) -> None:
    for folder in folders:
        with suppress(OSError):
            folder.rmdir()
