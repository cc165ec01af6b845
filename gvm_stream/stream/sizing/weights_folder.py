"""The folder of a run's published weights, as `learner.weights_dir` chooses it."""

from __future__ import annotations

import logging
import os
import shutil
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import psutil
import xxhash

from gvm_stream.common.processes.system import available_memory
from gvm_stream.config import Config
from gvm_stream.errors import ConfigError, ModelError
from gvm_stream.stream.protocol.sockets import on_one_machine
from gvm_stream.stream.sizing.disk_needs import folder_bytes, published_bytes
from gvm_stream.stream.sizing.memory_needs import Shape, shape_of, trained_parameters
from gvm_stream.stream.weights.shared_folder import SharedFolder, delete_unless_held, folders_like, is_held, shared_path

log = logging.getLogger(__name__)

SHARED_MEMORY, KIND = "/dev/shm", "published"
MEMORY_SHARE = 1 / 4
"""Largest share of the available main memory that `auto` gives to published weights."""
ROOM_SHARE = 1 / 2
"""Largest share of the free space that it gives them. NCCL, vLLM and other runs need some, too."""
LOCAL_DISKS = ("ext4", "xfs", "btrfs", "zfs", "overlay", "apfs")


class SharedMemory(NamedTuple):
    """What a host has for files in shared memory, in bytes."""

    free: float
    """Free space in /dev/shm."""
    available: float
    """Available main memory, which such files take, too."""

    @classmethod
    def here(cls) -> SharedMemory:
        """What killed runs have left counts as free, since the next learner deletes it."""
        others = folders_like(shared_path(SHARED_MEMORY, KIND, ""))
        left = folder_bytes(*(folder for folder in others if not is_held(folder)))
        return cls(_free(SHARED_MEMORY) + left, available_memory() + left)

    @classmethod
    def of_idle_host(cls, memory: float) -> SharedMemory:
        """Linux gives /dev/shm half of the main memory."""
        return cls(memory / 2, memory)

    def shortage(self, size: float) -> str:
        """Return why `auto` would not publish `size` bytes here, or an empty string."""
        needs = (
            (size / ROOM_SHARE, self.free, f"free in {SHARED_MEMORY}"),
            (size / MEMORY_SHARE, self.available, "of available memory"),
        )
        return " and ".join(
            f"{need / 2**30:.3g} GiB {what} (there are {have / 2**30:.3g})" for need, have, what in needs if need > have
        )


class WeightsFolder:
    """Outside the run directory, the folder has the same name after a restart of the learner."""

    def __init__(self, config: Config, *, resume: bool) -> None:
        """Raise ConfigError if the folder cannot be made."""
        self.path = self._in_run = Path(config.run.dir, "weights")
        auto = config.learner.weights_dir == "auto"
        if not resume:  # a killed run may have had the same directory
            delete_published(config)
            if config.learner.weights_dir and not auto:
                shutil.rmtree(_given_folder(config), ignore_errors=True)
        for root in (SHARED_MEMORY, tempfile.gettempdir()) if auto else ():
            for other in folders_like(shared_path(root, KIND, _key(config))):
                delete_unless_held(other)
        self._root, self._shared = "" if resume and _evaluated(self.path) else weights_root(config), None
        if auto and self._root != SHARED_MEMORY:
            with suppress(ModelError):
                if shortage := SharedMemory.here().shortage(_size(config, shape_of(config.model.source))):
                    log.info("to publish weights in shared memory, the run would need %s", shortage)
        try:
            if self._root:
                self._shared = SharedFolder(self._root, KIND, _key(config)) if auto else None
                self.path = self._shared.folder if self._shared else _given_folder(config)
                self.path.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            given = f'learner.weights_dir = "{config.learner.weights_dir}"'
            raise ConfigError(f"{given}: expected a folder that can be written; {error}") from error
        log.info("weights are published in %s", self.path)

    @property
    def is_lost(self) -> bool:
        return bool(self._root) and not self.path.is_dir()

    def move_to_run_directory(self) -> None:
        """Delete a folder outside the run directory, after copying what evaluations and the best model need."""
        for file in _evaluated(self.path) if self._root else ():
            try:
                self._in_run.mkdir(exist_ok=True)
                shutil.copyfile(file, partial := self._in_run / "v.partial")
                partial.replace(self._in_run / file.name)
            except OSError as error:
                log.warning("%s cannot be copied to the run directory: %s", file, error)
        self._delete()
        self._root, self.path = "", self._in_run

    def keep(self) -> None:
        """Leave the files to the next learner of the run."""
        self._root = ""

    def close(self) -> None:
        self._delete()

    def _delete(self) -> None:
        if self._root and self._shared:
            self._shared.close()
        elif self._root:
            shutil.rmtree(self.path, ignore_errors=True)


def weights_root(config: Config, shape: Shape | None = None) -> str:
    """Return the folder below which this host would publish, or an empty string for the run directory."""
    if config.learner.weights_dir != "auto":
        return config.learner.weights_dir
    if not engines_reach_host(config):
        return ""
    temporary = tempfile.gettempdir()
    for root in (SHARED_MEMORY, temporary):
        if shared_path(root, KIND, _key(config)).exists():
            return root
    with suppress(ModelError):  # loading the model reports it
        shape = shape or shape_of(config.model.source)
        if in_shared_memory(config, shape, SharedMemory.here()):
            return SHARED_MEMORY
        mounted, size = file_system(Path(config.run.dir)) not in LOCAL_DISKS, _size(config, shape)
        if mounted and file_system(Path(temporary)) in LOCAL_DISKS and size <= ROOM_SHARE * _free(temporary):
            return temporary
    return ""


def in_shared_memory(config: Config, shape: Shape, host: SharedMemory) -> bool:
    """Return whether a new run on this host publishes its weights in shared memory."""
    if (given := config.learner.weights_dir) != "auto":
        return bool(given) and file_system(Path(given).expanduser()) == "tmpfs"
    return engines_reach_host(config) and not host.shortage(_size(config, shape))


def engines_reach_host(config: Config) -> bool:
    """Return whether all engines can get a file that only the learner's host has. A server may run anywhere."""
    one_host = on_one_machine(config.stream) and config.producer.engine != "vllm-server"
    return one_host or bool(config.stream.weights_address)


def delete_published(config: Config) -> None:
    """Delete what a killed learner has left in a folder that `auto` chose."""
    if config.learner.weights_dir == "auto":
        for root in (SHARED_MEMORY, tempfile.gettempdir()):
            delete_unless_held(shared_path(root, KIND, _key(config)))


def file_system(path: Path) -> str:
    """Return the type of the file system that holds `path`, such as ext4 or tmpfs."""
    mounts, path = {Path(one.mountpoint): one.fstype for one in psutil.disk_partitions(all=True)}, path.resolve()
    return next((mounts[folder] for folder in (path, *path.parents) if folder in mounts), "")


def _free(root: str) -> int:
    return shutil.disk_usage(root).free if os.access(root, os.W_OK) else 0


def _size(config: Config, shape: Shape) -> int:
    return published_bytes(config, shape.parameters, trained_parameters(config, shape), config.run.steps)


def _evaluated(folder: Path) -> list[Path]:
    """Return the files of weights that are being evaluated, or that may turn out to be the best."""
    pinned = (file for pin in folder.glob("*.pinned") for file in sorted(folder.glob(f"{pin.stem}.*"), reverse=True))
    return [*pinned, *folder.glob("evaluated-*")]


def _key(config: Config) -> str:
    return str(Path(config.run.dir).resolve())


def _given_folder(config: Config) -> Path:
    return Path(config.learner.weights_dir, f"weights-{xxhash.xxh3_64_hexdigest(_key(config).encode())}").expanduser()
