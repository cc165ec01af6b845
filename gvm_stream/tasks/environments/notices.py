"""Tells the user once about each problem of an agent, a tool or an environment.

A notice goes to the producer's log. If a supervisor has started the producer, it also goes to a file that the
supervisor shows on the terminal.
"""

from __future__ import annotations

import json
import logging
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

log = logging.getLogger(__name__)

FILE_VARIABLE = "GVM_STREAM_NOTICES"
MAX_NOTICES = 50


class Notices:
    def __init__(self) -> None:
        self._told: set[str] = set()

    def tell(self, kind: str, text: str) -> None:
        """Give a notice, unless there has been one of this kind."""
        if kind in self._told or len(self._told) >= MAX_NOTICES:
            return
        self._told.add(kind)
        for line in text.splitlines():
            log.warning("%s", line)
        if path := os.environ.get(FILE_VARIABLE):
            with suppress(OSError), open(path, "ab", buffering=0) as file:
                file.write(f"{json.dumps([kind, text])}\n".encode())

    def tell_tool_error(self, name: str, result: str) -> None:
        self.tell(name, f"tool {name} has raised its first error; the model is told {result:.300}")


class NoticeFile:
    """The notices that the producers of a run give from now on."""

    def __init__(self, path: Path) -> None:
        self._path, self._read = path, path.stat().st_size if path.exists() else 0
        self._told: set[str] = set()
        self.environment = {FILE_VARIABLE: str(path.absolute())}

    def take(self) -> Iterator[str]:
        with suppress(OSError, ValueError), self._path.open("rb") as file:
            file.seek(self._read)
            while (line := file.readline()).endswith(b"\n"):
                self._read += len(line)
                kind, text = json.loads(line)
                if kind not in self._told:
                    self._told.add(kind)
                    yield text
