"""Writes the weights of a policy version to a file from which producers load them."""

from __future__ import annotations

import fcntl
import os
import re
import signal
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from safetensors import SafetensorError
from safetensors.torch import save_file
from torch import Tensor

from gvm_stream.errors import WeightsError
from gvm_stream.stream.protocol.messages import Canary, WeightsInfo
from gvm_stream.stream.weights.checksums import checksum, let_read, pin_path, published_path, stamp
from gvm_stream.stream.weights.shared_folder import opened

if TYPE_CHECKING:
    from gvm_stream.stream.weights.tensor_file import TensorStream

_PUBLISHED = re.compile(r"v(\d{8,})\.safetensors")


def publish(
    weights: dict[str, Tensor] | TensorStream | bytes | None,
    root: Path,
    version: int,
    address: str,
    canary: Canary | None,
    keep: int,
    adapter: bytes = b"",
) -> WeightsInfo:
    """Write `root/vVERSION.safetensors` (Hugging Face names, tied tensors once) and return its announcement.

    The file appears complete or not at all. It is not synced to the disk, because a learner that is restarted after
    a power cut publishes a new version. Of the older versions, the newest `keep` - 1 are kept and the others are
    deleted. `adapter` is the content of the file that `weights.merger` makes the weights of, if there is one. Raise
    `WeightsError` if a file cannot be written. Without `weights`, they are in the file from `reserve` already.
    """
    path = published_path(root.resolve(), version)
    with _writing(path, version) as partial:
        for old in _outdated(root, version, keep - 1):  # first, so that the new file gets their pages
            _delete(root, old)
        if isinstance(weights, Mapping):
            save_file(weights, partial, metadata={"format": "pt"})  # so that transformers can load it as a model
        elif isinstance(weights, bytes):  # an adapter or a handle in place of the weights
            partial.write_bytes(weights)
        elif weights:
            weights.write(partial)
        let_read(partial)
        # The checksum is that of the written file, because producers read the file.
        digest, size = checksum(partial), partial.stat().st_size
        if adapter:
            published_path(root, version, adapter=True).write_bytes(adapter)
        with suppress(OSError):  # so that a write changes the stamp, however coarse the file system's clock is
            os.utime(partial, (time.time() - 2,) * 2)
        os.replace(partial, path)
    return WeightsInfo(
        version=version,
        path=str(path),
        size=size,
        checksum=digest,
        address=address,
        canary=canary,
        adapter_size=len(adapter),
        stamp=stamp(path),
    )


def reserve(root: Path, version: int, size: int, keep: int) -> Path:
    """Return a file of `size` bytes in shared memory, to be filled before `publish`. It is that of an outdated version
    if nobody uses that, because new memory takes several times as long to fill. Raise `WeightsError` without room."""
    with _writing(published_path(root, version), version) as partial:
        for old in _outdated(root, version, keep - 1):
            if not partial.exists():
                published_path(root, old).replace(partial)  # first, so that no further reader opens it
                if _is_in_use(partial):
                    partial.unlink()
            _delete(root, old)
        with opened(partial, os.O_RDWR | os.O_CREAT) as descriptor:
            if os.fstat(descriptor).st_size != size:
                os.ftruncate(descriptor, 0)
                os.posix_fallocate(descriptor, 0, size)  # a mapped page without room would kill the process
    return partial


@contextmanager
def _writing(path: Path, version: int) -> Iterator[Path]:
    """Yield the name that a file has until it is complete, and turn errors into `WeightsError`."""
    partial = path.with_suffix(".partial")
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        yield partial
    except (OSError, SafetensorError) as error:
        with suppress(OSError):
            partial.unlink()
        raise WeightsError(
            f"weights of version {version} cannot be written to {path}: {error}; learner.weights_dir sets the folder"
        ) from error


def _is_in_use(path: Path) -> bool:
    """Return whether a file has another name, or is open or mapped in any process. Linux grants a write lease only if
    it is neither, so readers need no lock, and a killed one holds nothing."""
    with suppress(OSError), opened(path, os.O_RDWR) as descriptor:
        fcntl.fcntl(descriptor, fcntl.F_SETSIG, signal.SIGURG)  # the usual signal of a broken lease is fatal
        fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_WRLCK)
        return os.fstat(descriptor).st_nlink > 1
    return True


def delete_partial_files(root: Path) -> None:
    """Delete the files that a killed learner was writing."""
    for path in root.glob("v*.partial"):
        path.unlink()


def published_versions(root: Path) -> list[int]:
    """Return the versions whose weights are in `root`, oldest first."""
    if not root.is_dir():
        return []
    return sorted(int(match[1]) for path in root.iterdir() if (match := _PUBLISHED.fullmatch(path.name)))


def delete_old_versions(root: Path) -> None:
    """Keep only the newest version."""
    for found in published_versions(root)[:-1]:
        _delete(root, found)


def _delete(root: Path, version: int) -> None:
    pin_path(root, version).unlink(missing_ok=True)
    for adapter in (True, False):
        published_path(root, version, adapter=adapter).unlink(missing_ok=True)


def _outdated(root: Path, version: int, keep: int) -> list[int]:
    """Return the versions before `version` except the newest `keep` and pinned ones. Newer ones are left alone: if
    the run was resumed from an older checkpoint, a producer may still be loading them."""
    older = [found for found in published_versions(root) if found < version]
    return [found for found in older[: max(0, len(older) - keep)] if not pin_path(root, found).exists()]
