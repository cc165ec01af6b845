"""Names, checksums and permissions of weights files, their reading, and their check against an announcement."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import xxhash
from safetensors import SafetensorError, safe_open

from gvm_stream.errors import WeightsError, WeightsGone
from gvm_stream.stream.protocol.messages import WeightsInfo
from gvm_stream.stream.weights.delta import CHUNK_BYTES

XXH3 = "xxh3:"
"""Prefix of checksums by XXH3-128, which reads 15 GB in a few seconds and detects accidents, not attacks. Checksums
without it, in runs of the first release, are by BLAKE2b-128."""


def checksum(path: Path) -> str:
    return XXH3 + _digest(path, xxhash.xxh3_128)


def checksum_like(announced: str, path: Path) -> str:
    """Return the checksum of a file by the algorithm of the announced one."""
    if announced.startswith(XXH3):
        return checksum(path)
    return _digest(path, lambda: hashlib.blake2b(digest_size=16))


def _digest(path: Path, algorithm: Callable[[], Any]) -> str:
    with path.open("rb") as file:
        digest: str = hashlib.file_digest(file, algorithm).hexdigest()
    return digest


def stamp(path: Path) -> str:
    """Return the identity of this host's kernel and of a file, with the time of its last change; an empty string if one
    is not known. While the stamp is the same, a checksum need not be taken again."""
    try:
        found, host = path.stat(), Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    except OSError:
        return ""
    return f"{host} {found.st_dev} {found.st_ino} {found.st_size} {found.st_mtime_ns}"


def published_path(folder: Path, version: int, *, adapter: bool = False) -> Path:
    return folder / f"v{version:08d}.{'adapter' if adapter else 'safetensors'}"


def pin_path(folder: Path, version: int) -> Path:
    """Return the file that protects a version from deletion (`weights.pinned`)."""
    return published_path(folder, version).with_suffix(".pinned")


def read_chunk(path: Path, offset: int) -> bytes:
    with path.open("rb") as file:
        file.seek(offset)
        return file.read(CHUNK_BYTES)


def let_read(path: Path) -> None:
    """Let every user who may list the folder of `path` read the file. safetensors creates files that only their owner
    can read, but producers may run as other users."""
    path.chmod(path.parent.stat().st_mode & 0o666)


@contextmanager
def open_weights(path: Path, framework: str = "pt") -> Iterator[Any]:
    """Open a safetensors file. Raise `WeightsError` if it cannot be read, at once or within the block."""
    try:
        with safe_open(path, framework) as file:
            yield file
    except (OSError, SafetensorError) as problem:
        raise WeightsError(f"the weights file {path} cannot be read as safetensors: {problem}") from problem


def verify_weights(info: WeightsInfo, path: Path) -> None:
    """Raise `WeightsError` unless the file at `path` holds exactly the bytes that `info` announces."""
    try:
        size = path.stat().st_size
        # The size is checked first, so that a file that is still being copied is detected without reading it.
        found = checksum_like(info.checksum, path) if size == info.size else ""
    except OSError as error:
        kind = WeightsGone if isinstance(error, FileNotFoundError) else WeightsError
        raise kind(f"weights of version {info.version} at {path} cannot be read: {error.strerror}") from error
    if size != info.size:
        raise WeightsError(f"weights of version {info.version} at {path} have {size} bytes, expected {info.size}")
    if found != info.checksum:
        raise WeightsError(
            f"weights of version {info.version} at {path} have checksum {found}, expected {info.checksum}"
        )
