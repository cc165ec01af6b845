"""Writing of files that are either complete or not there at all."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from gvm_stream.errors import StreamError


def write_atomically(path: Path, content: bytes) -> None:
    """Write `content` under a temporary name beside `path`, flush it to disk, and rename it. If this fails (disk full,
    no permission), remove the temporary file and raise StreamError with the reason."""
    temporary = path.with_name(f".{path.name}.{os.getpid()}.tmp")
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        with temporary.open("wb") as file:
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
        temporary.replace(path)
    except OSError as error:
        with suppress(OSError):  # there may be no such file, or no permission to remove it
            temporary.unlink()
        raise StreamError(f"{path} cannot be written: {error.strerror}") from error


def checkpoint_folders(root: Path) -> list[tuple[int, Path]]:
    """Return the steps and folders of all checkpoints in `root`, oldest first, including damaged ones."""
    if not root.is_dir():
        return []
    names = ((path.name.removeprefix("step-"), path) for path in root.glob("step-*"))
    return sorted((int(step), path) for step, path in names if step.isdecimal())
