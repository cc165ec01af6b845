"""A folder that the processes of a host share, under a name that each can work out.

Whoever uses it holds a shared lock, which ends with the process. Only what nobody holds is deleted: the folder by its
last user, and others of its kind that killed processes have left.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import xxhash


class SharedFolder:
    def __init__(self, root: str, kind: str, key: str) -> None:
        """Join the folder for `key` below `root`. An empty `root` is the folder for temporary files. Raise OSError if
        it cannot be made, or belongs to somebody else."""
        self.folder = shared_path(root, kind, key)
        self._stack = ExitStack()
        while not self._join():
            self._stack.close()
        for other in folders_like(self.folder):
            delete_unless_held(other)

    def close(self) -> None:
        self._stack.close()
        delete_unless_held(self.folder)

    def exists(self) -> bool:
        """Return False if the folder that was joined has been deleted."""
        return self.folder.exists() and os.path.samestat(self._joined, self.folder.stat())

    def _join(self) -> bool:
        """Return False if the last user has deleted the folder meanwhile."""
        self.folder.mkdir(0o700, parents=True, exist_ok=True)
        try:
            descriptor = self._stack.enter_context(opened(self.folder))
        except FileNotFoundError:
            return False
        self._joined = os.fstat(descriptor)
        if self._joined.st_uid != os.getuid():
            self._stack.close()
            raise PermissionError(f"{self.folder} belongs to another user")
        fcntl.flock(descriptor, fcntl.LOCK_SH)
        return self.exists()


def shared_path(root: str, kind: str, key: str) -> Path:
    name = f"gvm-{kind}-{os.getuid()}-{xxhash.xxh3_64_hexdigest(key.encode())}"
    return Path(root or tempfile.gettempdir(), name).expanduser()


def folders_like(path: Path) -> list[Path]:
    """Return this user's other folders of the same kind, beside a `shared_path`."""
    return [other for other in path.parent.glob(path.name.rpartition("-")[0] + "-*") if other != path]


def is_held(path: Path) -> bool:
    with suppress(OSError), opened(path) as descriptor:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        return False
    return True


@contextmanager
def opened(path: Path, flags: int = 0) -> Iterator[int]:
    descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | flags, 0o600)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def delete_unless_held(path: Path) -> None:
    with suppress(OSError), opened(path) as descriptor:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink()
