"""The folder of a run's published weights, as `learner.weights_dir` chooses it."""

from __future__ import annotations

import logging
import os
import shutil
import tempfile
from contextlib import suppress
from pathlib import Path
from urllib.parse import urlsplit

import psutil
import xxhash

from gvm_stream.config import Config
from gvm_stream.errors import ConfigError, ModelError
from gvm_stream.processes.system import available_memory
from gvm_stream.sizing.disk_needs import published_bytes
from gvm_stream.sizing.memory_needs import Shape, shape_of, trained_parameters
from gvm_stream.weights.shared_folder import SharedFolder, delete_unless_held, shared_path
from gvm_stream.wire.sockets import is_loopback

log = logging.getLogger(__name__)

SHARED_MEMORY, KIND = "/dev/shm", "published"
MEMORY_SHARE = 1 / 4
"""Largest share of the available main memory that `auto` gives to published weights."""
LOCAL_DISKS = ("ext4", "xfs", "btrfs", "zfs", "overlay", "apfs")


class WeightsFolder:
    """Outside the run directory, the folder has the same name after a restart of the learner."""

    def __init__(self, config: Config, *, resume: bool) -> None:
        """Raise ConfigError if the folder cannot be made."""
        self._root, self._shared = weights_root(config), None
        self.path = Path(config.run.dir, "weights")
        if not self._root:
            return
        if not resume:  # a killed run may have had the same directory
            delete_published(config)
            if config.learner.weights_dir != "auto":
                shutil.rmtree(_given_folder(config), ignore_errors=True)
        try:
            if config.learner.weights_dir == "auto":
                self._shared = SharedFolder(self._root, KIND, _key(config))
            self.path = self._shared.folder if self._shared else _given_folder(config)
            self.path.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            given = f'learner.weights_dir = "{config.learner.weights_dir}"'
            raise ConfigError(f"{given}: expected a folder that can be written; {error}") from error
        log.info("weights are published in %s", self.path)

    def keep(self) -> None:
        """Leave the files to the next learner of the run."""
        self._root = ""

    def close(self) -> None:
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
        size = published_bytes(config, shape.parameters, trained_parameters(config, shape), config.run.steps)
        if size <= min(_room(SHARED_MEMORY), MEMORY_SHARE * available_memory()):
            return SHARED_MEMORY
        mounted = file_system(Path(config.run.dir)) not in LOCAL_DISKS
        if mounted and file_system(Path(temporary)) in LOCAL_DISKS and size <= _room(temporary):
            return temporary
    return ""


def engines_reach_host(config: Config) -> bool:
    """Return whether all engines can get a file that only the learner's host has. A server may run anywhere."""
    one_host = is_loopback(urlsplit(config.stream.address).hostname or "") and config.producer.engine != "vllm-server"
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


def _room(root: str) -> float:
    """Return half of the free bytes. NCCL, vLLM and other runs need some, too."""
    return shutil.disk_usage(root).free / 2 if os.access(root, os.W_OK) else 0


def _key(config: Config) -> str:
    return str(Path(config.run.dir).resolve())


def _given_folder(config: Config) -> Path:
    return Path(config.learner.weights_dir, f"weights-{xxhash.xxh3_64_hexdigest(_key(config).encode())}").expanduser()
