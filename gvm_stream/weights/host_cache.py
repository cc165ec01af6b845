"""The folder in which all processes of a host keep the weights of one run, so that only one of them fetches a version.

File locks order the processes, and end with them. Whoever uses the folder or a file holds a shared lock on it, and only
what nobody holds is deleted: old versions, the folder by its last user, and folders that killed processes have left.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import tempfile
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from pathlib import Path

import trio
import xxhash

from gvm_stream.errors import ConfigError, WeightsError
from gvm_stream.weights.fetch import Base
from gvm_stream.weights.files import published_path
from gvm_stream.wire.messages import WeightsInfo


class HostCache:
    def __init__(self, root: str, info: WeightsInfo) -> None:
        """Join the folder below `root` for the run that has announced `info`. An empty `root` is the folder for
        temporary files. Raise OSError if it cannot be made, or belongs to somebody else."""
        parent, prefix = Path(root or tempfile.gettempdir()).expanduser(), f"gvm-weights-{os.getuid()}-"
        self.run = run_of(info)
        self.folder = parent / (prefix + xxhash.xxh3_64_hexdigest(self.run.encode()))
        self._stack = ExitStack()
        while not self._join():
            self._stack.close()
        for other in parent.glob(f"{prefix}*"):
            _delete_unless_held(other)

    def close(self) -> None:
        self._stack.close()
        _delete_unless_held(self.folder)

    def exists(self) -> bool:
        """Return False if the folder that was joined has been deleted."""
        return self.folder.exists() and os.path.samestat(self._joined, self.folder.stat())

    def path(self, info: WeightsInfo) -> Path:
        return published_path(self.folder, info.version)

    def before(self, version: int) -> Base | None:
        """Return the newest version that is here and older than `version`."""
        found = (Base(int(path.stem[1:]), path) for path in self._files())
        return max((base for base in found if base.version < version), default=None)

    @asynccontextmanager
    async def turn(self, timeout: float) -> AsyncIterator[None]:
        """Wait until no other process is in such a block. Raise WeightsError after `timeout` seconds."""
        with _opened(self.folder / "turn", os.O_CREAT) as descriptor:
            with trio.move_on_after(timeout) as waited:
                await trio.to_thread.run_sync(fcntl.flock, descriptor, fcntl.LOCK_EX, abandon_on_cancel=True)
            if waited.cancelled_caught:
                raise WeightsError(f"another process has been fetching weights to {self.folder} for {timeout:g} s")
            yield

    @contextmanager
    def holding(self, path: Path) -> Iterator[None]:
        """Keep `path` while the block runs, and delete the older versions that nobody holds. Enter it in a `turn`."""
        with _opened(path) as descriptor:
            fcntl.flock(descriptor, fcntl.LOCK_SH)
            for other in self._files():
                if other < path:
                    _delete_unless_held(other)
            yield

    def _files(self) -> list[Path]:
        return list(self.folder.glob("v" + "[0-9]" * 8 + ".safetensors"))

    def _join(self) -> bool:
        """Return False if the last user has deleted the folder meanwhile."""
        self.folder.mkdir(0o700, parents=True, exist_ok=True)
        try:
            descriptor = self._stack.enter_context(_opened(self.folder))
        except FileNotFoundError:
            return False
        self._joined = os.fstat(descriptor)
        if self._joined.st_uid != os.getuid():
            self._stack.close()
            raise PermissionError(f"{self.folder} belongs to another user")
        fcntl.flock(descriptor, fcntl.LOCK_SH)
        return self.exists()


def check_root(root: str) -> None:
    """Raise ConfigError if `producer.weights_cache` is set, and no folder can be made there."""
    folder = Path(root).expanduser().absolute()
    existing = next(path for path in (folder, *folder.parents) if os.path.lexists(path))
    if root and not (existing.is_dir() and os.access(existing, os.W_OK | os.X_OK)):
        raise ConfigError(
            f'producer.weights_cache = "{root}": expected a folder that can be written, and {existing} is none'
        )


def run_of(info: WeightsInfo) -> str:
    return f"{info.address} {Path(info.path).parent}"


@contextmanager
def _opened(path: Path, flags: int = 0) -> Iterator[int]:
    descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | flags, 0o600)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def _delete_unless_held(path: Path) -> None:
    with suppress(OSError), _opened(path) as descriptor:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink()
