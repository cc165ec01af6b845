"""Keeps the inputs of a call apart until its run is known, and takes them back if the call is refused."""

from __future__ import annotations

import os
import re
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from gvm_stream.common import saved_functions
from gvm_stream.common.files import INPUTS, write_atomically
from gvm_stream.errors import StreamError
from gvm_stream.tasks.images.store import IMAGES

STAGING = ".gvm-stream-"
"""Name prefix of staging folders."""
WRITTEN = re.compile(rf"/{INPUTS}/(train|heldout|model)-[0-9a-f]{{16}}")
"""Rows or a model that `train` has written. They have their checksum in their name."""


@contextmanager
def staging_folder(output_dir: Path) -> Iterator[Path]:
    """Yield a temporary folder, if possible on the disk of `output_dir`, since it may get a whole model."""
    near = next(folder for folder in output_dir.parents if os.path.exists(folder))
    usable = near.is_dir() and os.access(near, os.W_OK | os.X_OK)
    with tempfile.TemporaryDirectory(prefix=STAGING, dir=near if usable else None) as folder:
        try:
            yield Path(folder) / INPUTS
        finally:
            for stub in Path(folder, INPUTS).glob("*.py"):  # no run has taken it
                saved_functions.discard(stub)


class InputFiles:
    """The changes of a call to the `inputs` of a run directory."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder / INPUTS
        self._made = [path for path in (self.folder, *self.folder.parents) if not os.path.exists(path)]
        self._added: list[Path] = []
        self._stubs: list[Path] = []
        self._lacking = [stub for stub in self.folder.glob("*.py") if saved_functions.is_lacking(stub)]
        self._replaced: dict[Path, tuple[bytes, os.stat_result]] = {}

    def take(self, staging: Path) -> None:
        """Move the files of `staging` here. Those of rows and models are named by their content."""
        for path in staging.glob("*"):
            if path.suffix == ".py":
                self.write(path.name, path.read_bytes())
                self._stubs.append(self.folder / path.name)
                path.unlink()
            elif path.name == IMAGES and (self.folder / IMAGES).exists():  # of a call that was killed early
                shutil.copytree(path, self.folder / IMAGES, dirs_exist_ok=True)
            elif not (target := self.folder / path.name).exists():
                self._added.append(target)
                try:
                    self.folder.mkdir(parents=True, exist_ok=True)
                    shutil.move(path, target)
                except OSError as error:
                    raise StreamError(f"{target} cannot be written: {error.strerror}") from error

    def write(self, name: str, content: bytes) -> None:
        path = self.folder / name
        if path.is_file():
            self._replaced.setdefault(path, (path.read_bytes(), path.stat()))
        else:
            self._added.append(path)
        write_atomically(path, content)

    def keep_lacking_functions(self) -> None:
        """Have `undo` leave the functions that the run has lacked, so that a finished run can be evaluated again."""
        for stub in {*self._lacking} & {*self._stubs}:
            self._stubs.remove(stub)
            del self._replaced[stub]

    def undo(self) -> None:
        for path in self._stubs:
            saved_functions.discard(path)
        for path, (content, status) in self._replaced.items():
            write_atomically(path, content)
            os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))
        for path in self._added:
            with suppress(OSError):
                shutil.rmtree(path) if path.is_dir() else path.unlink()
        for folder in self._made:
            with suppress(OSError):
                folder.rmdir()
