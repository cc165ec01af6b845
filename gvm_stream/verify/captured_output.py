"""Keeps what the verifier's processes print, in two files of bounded size."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from gvm_stream.common.credentials import hidden, hide_in_output

MAX_BYTES = 4 << 20
"""Size at which the file gets the suffix .1, in place of the older one."""


class Output:
    def __init__(self, path: str, keys: Sequence[str]) -> None:
        """Without a `path`, the output is discarded. Secrets are left out of it, and so are `keys`."""
        self._path, self._keys = Path(path) if path else None, keys
        self.pipe, self._sink = os.pipe()
        os.set_blocking(self.pipe, False)
        with open(os.devnull, "w") as nowhere:
            for standard in (1, 2):
                os.dup2(nowhere.fileno(), standard)

    def capture(self) -> None:
        """Send the output of a forked process to the pipe."""
        os.close(self.pipe)
        if self._path:
            for standard in (1, 2):
                os.dup2(self._sink, standard)
            sys.stdout = sys.stderr = os.fdopen(self._sink, "w", 1, encoding="utf-8", errors="backslashreplace")
            hide_in_output(sys.stdout)  # `save` may get a long text in pieces, with half a secret in each

    def save(self) -> None:
        """Append what is in the pipe to the file. No verdict depends on it, so a full disk is ignored."""
        with suppress(OSError):
            content = os.read(self.pipe, 1 << 20)
            if self._path:
                self._path.parent.mkdir(parents=True, exist_ok=True)
                if self._path.exists() and self._path.stat().st_size + len(content) > MAX_BYTES:
                    self._path.replace(f"{self._path}.1")
                with self._path.open("ab") as file:
                    file.write(os.fsencode(hidden(os.fsdecode(content), *self._keys)))
