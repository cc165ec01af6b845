"""Distinguishes permanent start-up failures from transient ones, so that only the latter lead to a restart.

The parent names a file in an environment variable. The child removes it once it has done its job for the first time.
Until then, an error that ends the child is written into it. Nothing here needs room on a disk to succeed.
"""

from __future__ import annotations

import os
import platform
import re
import signal
import tempfile
import traceback
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path

import msgspec

from gvm_stream.common.credentials import hidden
from gvm_stream.dependencies.installed import versions
from gvm_stream.errors import GvmStreamError, StreamError

VARIABLE = "GVM_STREAM_ATTEMPT"
HOPELESS = "has failed twice at start-up with the same error"
EVENT_LOOPS = ("anyio", "outcome", "trio")
"""Modules through which most errors come, and which count only if they raise one."""
ALWAYS_INVOLVED = ("gvm_stream", "torch", "transformers")


class Failure(msgspec.Struct, frozen=True):
    cause: str
    modules: tuple[str, ...] = ()
    """Top-level modules through which the error has come."""
    of_peer: bool = False
    """True if another process was silent or has refused this one."""
    origin: str = ""
    """The error that has caused all others. It is the same at whichever point of its start a process meets it."""

    @property
    def releases(self) -> str:
        """Versions of Python and of the packages that are involved."""
        return f"Python {platform.python_version()}, {versions([*ALWAYS_INVOLVED, *self.modules])}"


class Attempts:
    """The starts of one process, as its parent sees them."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self._causes: list[str] = []
        self.environment = {VARIABLE: str(file), "PYTHONFAULTHANDLER": "1"}
        """Variables for the process. With the second, a crash leaves its stack in the log."""

    @property
    def worked(self) -> bool:
        """Whether any start has done its job: a producer a rollout, the learner a batch, the allocator its set-up."""
        return not self._file.exists()

    @property
    def hopeless(self) -> bool:
        """Whether the process has never worked, and has ended twice in the same way, apart from numbers."""
        return not self.worked and len(set(self._causes)) < len(self._causes)

    def failed(self, status: int, last_error: str = "") -> Failure:
        """Note that a start has ended with an exit status, negative for a signal, and return why."""
        try:
            failure = msgspec.json.decode(self._file.read_bytes(), type=Failure)
            os.truncate(self._file, 0)
        except (OSError, msgspec.DecodeError):
            failure = Failure(_signalled(-status) if status < 0 else last_error or f"exit status {status}")
        self._causes.append(f"{status} " + re.sub(r"\w*\d\w*|/\S+", "", failure.origin or failure.cause))
        return failure


@contextmanager
def watch_attempts(folder: Path | None = None) -> Iterator[Attempts]:
    """Give the attempts of a new process, with their file in `folder` or else in the temporary one. A launcher that is
    watched itself shares its file with the processes that it starts."""
    if folder is None and VARIABLE in os.environ:
        yield Attempts(Path(os.environ[VARIABLE]))
        return
    descriptor, name = tempfile.mkstemp(prefix=".gvm-stream-attempt-", dir=folder and folder.absolute())
    os.close(descriptor)
    try:
        yield Attempts(Path(name))
    finally:
        with suppress(OSError):
            os.unlink(name)


@cache
def report_working() -> None:
    """Tell the parent, if it asks, that this process has done its job once."""
    with suppress(KeyError, OSError):
        os.unlink(os.environ[VARIABLE])


def report_failure(error: BaseException) -> None:
    """Tell the parent, if it asks, which error ends this process. A rank that only follows another is ignored."""
    with suppress(KeyError, OSError), open(os.environ[VARIABLE], "r+b", buffering=0) as file:
        failure = failure_of(error)
        if not (failure.of_peer and os.fstat(file.fileno()).st_size):
            file.truncate(file.write(msgspec.json.encode(failure)))


def note_releases(error: Exception) -> None:
    """Add to the traceback of an unexpected error what a user needs to tell a broken installation."""
    failure = failure_of(error)
    error.add_note(f"{failure.cause}; installed are {failure.releases}; `gvm-stream doctor` tries them")


def failure_of(error: BaseException) -> Failure:
    """Return the innermost error of exception groups in one line, with the modules of all errors behind it."""
    modules: set[str] = set()
    for one in _chained_errors(error):
        names = [frame.f_globals.get("__name__") for frame, _ in traceback.walk_tb(one.__traceback__)]
        names = [name for name in names[:-1] if str(name).partition(".")[0] not in EVENT_LOOPS] + names[-1:]
        if isinstance(one, AttributeError):  # our own line may be the only one in its traceback
            names += [type(one.obj).__module__, getattr(one.obj, "__name__", None)]
        names += [one.name] if isinstance(one, ImportError) else []
        modules.update(name.partition(".")[0] for name in names if isinstance(name, str))
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    cause = str(error) if isinstance(error, GvmStreamError) else f"{type(error).__name__}: {error}"
    first = [error, *_causes(error)][-1]
    if isinstance(first, ImportError) and str(first) not in cause:  # transformers reports a lazy import in its place
        cause += f" ({type(first).__name__}: {first})"
    cause = " ".join(hidden(cause).split()).encode(errors="replace").decode()
    return Failure(cause, tuple(sorted(modules)), isinstance(error, StreamError), hidden(ascii(_origin(error))))


def _origin(error: BaseException) -> BaseException:
    """Return the first error of a chain. `run_process` raises one without a cause from its group."""
    return [one for one in (error, *_causes(error)) if not isinstance(one, BaseExceptionGroup)][-1]


def _causes(error: BaseException) -> Iterator[BaseException]:
    seen = {id(error)}
    while error.__cause__ is not None and id(error := error.__cause__) not in seen:
        seen.add(id(error))
        yield error


def _chained_errors(error: BaseException) -> Iterator[BaseException]:
    waiting, seen = [error], set()
    while waiting:
        if id(one := waiting.pop()) not in seen:
            seen.add(id(one))
            yield one
            waiting += one.exceptions if isinstance(one, BaseExceptionGroup) else ()
            waiting += [behind for behind in (one.__cause__, one.__context__) if behind is not None]


def _signalled(number: int) -> str:
    hints = {
        signal.SIGKILL: ", as the kernel does when memory runs out",
        signal.SIGILL: ", as happens with a package that is built for another processor",
    }
    hint = next((text for known, text in hints.items() if known == number), "")
    return f"killed by signal {number} ({signal.strsignal(number)}){hint}"
