"""The log of a process. It has one line per event, as text or as JSON, with the names of the process and its role and
with its policy version. What a message quotes cannot look like another line (see `errors.plain`).

Repeated messages are limited, so that a loop that warns about every message neither fills the disk nor hides an
important line.
"""

from __future__ import annotations

import json
import logging
import math
import os
import sys
import time
import traceback
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Literal

import msgspec

from gvm_stream.common.credentials import hidden
from gvm_stream.errors import GvmStreamError, plain

Format = Literal["human", "json"]

NOT_FORKED = "GVM_STREAM_NOT_FORKED"
"""Variable that tells a new Python why it is no copy of the fork server."""
BURST = 10
"""Number of lines from one place in the code that are written within `WINDOW_S` seconds. More are only counted."""
WINDOW_S = 10.0
PROGRESS_S = 5.0
"""Shortest time between two lines about progress."""
NOISY = (
    "datasets", "filelock", "fsspec", "httpcore", "httpcore2", "httpx", "httpx2", "huggingface_hub", "matplotlib",
    "transformers", "urllib3",
)  # fmt: skip
"""Libraries whose messages below a warning are not written."""


class _Event(msgspec.Struct, frozen=True, omit_defaults=True):
    time: str
    """Time in ISO 8601, UTC."""
    level: str
    process: str
    role: str
    version: int | None
    """Policy version; null before there is one."""
    logger: str
    message: str
    left_out: int = 0
    """Number of lines from the same place in the code that were left out since the last written one."""
    error: str = ""
    """Traceback of the exception, if there is one."""


class PlainFormatter(logging.Formatter):
    """Writes only the message, for a command that somebody is watching."""

    def format(self, record: logging.LogRecord) -> str:
        return plain(hidden(super().format(record)))


class ProcessLog(logging.StreamHandler[Any]):
    """Writes the records of one process to standard error."""

    def __init__(self, process: str, role: str, form: Format) -> None:
        super().__init__(sys.stderr)
        self.version: int | None = None
        self._process, self._role, self._form = process, role, form
        self._written: dict[tuple[str, int], _Place] = {}

    def emit(self, record: logging.LogRecord) -> None:
        place = self._written.setdefault((record.pathname, record.lineno), _Place())
        if place.admits(record):
            super().emit(record)

    def format(self, record: logging.LogRecord) -> str:
        left_out = self._written[record.pathname, record.lineno].take_left_out()
        message = hidden(record.getMessage())
        error = hidden("".join(traceback.format_exception(record.exc_info[1]))) if record.exc_info else ""
        if self._form == "json":
            event = _Event(
                time=datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds"),
                level=record.levelname.lower(),
                process=self._process,
                role=self._role,
                version=self.version,
                logger=record.name,
                message=message,
                left_out=left_out,
                error=error,
            )
            return plain(json.dumps(msgspec.to_builtins(event), ensure_ascii=False))
        clock = time.strftime("%H:%M:%S", time.localtime(record.created))
        version = "" if self.version is None else f" v{self.version}"
        more = f" ({left_out} like it left out)" if left_out else ""
        line = f"{clock} {self._process}{version} {record.levelname[0]} {message}{more}"
        return "\n  ".join(map(plain, [line, *error.splitlines()]))

    def close(self) -> None:
        """Log how many lines were left out since the last written ones. This is called at the end of the process."""
        if count := sum(place.take_left_out() for place in self._written.values()):
            text = "%d lines that repeated others were left out"
            self.handle(logging.LogRecord(__name__, logging.WARNING, __file__, 0, text, (count,), None))
        super().close()


class _FileLog(ProcessLog):
    """Creates its file with the first line, so that a command that is refused at once leaves nothing behind."""

    def __init__(self, path: Path, process: str, role: str, form: Format) -> None:
        super().__init__(process, role, form)
        self._path, self.stream = path, None

    def emit(self, record: logging.LogRecord) -> None:
        with suppress(OSError):
            if self.stream is None:
                self._path.parent.mkdir(parents=True, exist_ok=True)
                self.stream = self._path.open("a", encoding="utf-8", errors="backslashreplace")
            super().emit(record)

    def handleError(self, record: logging.LogRecord) -> None:
        """Say nothing, as on a full disk: standard error has the same line."""

    def close(self) -> None:
        super().close()
        file, self.stream = self.stream, None
        if file:
            with suppress(OSError):
                file.close()


class Throttle:
    """Rate limit for progress lines."""

    def __init__(self) -> None:
        self._next = -math.inf

    def due(self) -> bool:
        if (now := time.monotonic()) < self._next:
            return False
        self._next = now + PROGRESS_S
        return True


class _Place:
    """The number of recent and of left-out lines from one place in the code."""

    __slots__ = ("_left_out", "_number", "_since")

    def __init__(self) -> None:
        self._since, self._number, self._left_out = 0.0, 0, 0

    def admits(self, record: logging.LogRecord) -> bool:
        if record.created - self._since >= WINDOW_S:
            self._since, self._number = record.created, 0
        self._number += 1
        admitted = self._number <= BURST
        self._left_out += not admitted
        return admitted

    def take_left_out(self) -> int:
        count, self._left_out = self._left_out, 0
        return count


def show_warnings() -> None:
    """Print warnings as plain lines, for a command that supervises runs."""
    handler = logging.StreamHandler()
    handler.setFormatter(PlainFormatter())
    logging.basicConfig(level=logging.WARNING, handlers=[handler])


def set_up_logging(process: str, role: str, *, form: Format = "human") -> None:
    """Log to standard error, and remove all log handlers that were set up before."""
    handler = ProcessLog(process, role, form)
    logging.basicConfig(level=logging.INFO, handlers=[handler], force=True)
    for name in NOISY:
        logging.getLogger(name).setLevel(logging.WARNING)
    if reason := os.environ.pop(NOT_FORKED, ""):
        logging.getLogger(__name__).info("this process is not forked: %s", reason)


@contextmanager
def also_logging_to(path: Path, process: str, role: str, form: Format) -> Iterator[None]:
    """Append the log, and the error that ends the block, to a file, unless standard error goes there already."""
    if _is_standard_error(path):
        yield
        return
    handler = _FileLog(path, process, role, form)
    logging.getLogger().addHandler(handler)
    try:
        yield
    except Exception as error:
        if handler.stream:
            trace = None if isinstance(error, GvmStreamError) else sys.exc_info()
            handler.handle(logging.LogRecord(__name__, logging.ERROR, __file__, 0, "%s", (error,), trace))
        raise
    finally:
        logging.getLogger().removeHandler(handler)
        handler.close()


def _is_standard_error(path: Path) -> bool:
    with suppress(OSError):
        return os.path.samestat(path.stat(), os.fstat(2))
    return False


def set_version(version: int) -> None:
    """Set the policy version that the log lines of this process show."""
    for handler in logging.getLogger().handlers:
        if isinstance(handler, ProcessLog):
            handler.version = version
