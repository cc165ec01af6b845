"""The folder in which all processes of a host keep the weights of one run, so that only one of them fetches a version.

File locks order the processes, and end with them. Whoever uses a file holds a shared lock on it, and old versions are
deleted only if nobody holds them.
"""

from __future__ import annotations

import fcntl
import os
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path

import trio

from gvm_stream.errors import ConfigError, WeightsError
from gvm_stream.stream.protocol.messages import WeightsInfo
from gvm_stream.stream.weights.checksums import published_path
from gvm_stream.stream.weights.fetch import Base
from gvm_stream.stream.weights.shared_folder import SharedFolder, delete_unless_held, opened


class HostCache(SharedFolder):
    def __init__(self, root: str, info: WeightsInfo) -> None:
        """Join the folder of the run that has announced `info`."""
        self.run = run_of(info)
        super().__init__(root, "weights", self.run)

    def path(self, info: WeightsInfo) -> Path:
        return published_path(self.folder, info.version)

    def before(self, version: int) -> Base | None:
        """Return the newest version that is here and older than `version`."""
        found = (Base(int(path.stem[1:]), path) for path in self._files())
        return max((base for base in found if base.version < version), default=None)

    @asynccontextmanager
    async def turn(self, timeout: float) -> AsyncIterator[None]:
        """Wait until no other process is in such a block. Raise WeightsError after `timeout` seconds."""
        with opened(self.folder / "turn", os.O_CREAT) as descriptor:
            with trio.move_on_after(timeout) as waited:
                await trio.to_thread.run_sync(fcntl.flock, descriptor, fcntl.LOCK_EX, abandon_on_cancel=True)
            if waited.cancelled_caught:
                raise WeightsError(f"another process has been fetching weights to {self.folder} for {timeout:g} s")
            yield

    @contextmanager
    def holding(self, path: Path) -> Iterator[None]:
        """Keep `path` while the block runs, and delete the older versions that nobody holds. Enter it in a `turn`."""
        with opened(path) as descriptor:
            fcntl.flock(descriptor, fcntl.LOCK_SH)
            for other in self._files():
                if other < path:
                    delete_unless_held(other)
            yield

    def _files(self) -> list[Path]:
        return list(self.folder.glob("v" + "[0-9]" * 8 + ".safetensors"))


def check_root(root: str, key: str = "producer.weights_cache") -> None:
    """Raise ConfigError if the `key` is set to a `root`, and no folder can be made there."""
    folder = Path(root).expanduser().absolute()
    existing = next(path for path in (folder, *folder.parents) if os.path.lexists(path))
    if root and not (existing.is_dir() and os.access(existing, os.W_OK | os.X_OK)):
        raise ConfigError(f'{key} = "{root}": expected a folder that can be written, and {existing} is none')


def run_of(info: WeightsInfo) -> str:
    return f"{info.address} {Path(info.path).parent}"
