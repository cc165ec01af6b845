"""Writes the weights of a policy version to a file from which producers load them."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from safetensors import SafetensorError
from safetensors.torch import save_file
from torch import Tensor

from gvm_stream.errors import WeightsError
from gvm_stream.weights.files import checksum, let_read, pin_path, published_path
from gvm_stream.wire.messages import Canary, WeightsInfo

if TYPE_CHECKING:
    from gvm_stream.weights.tensor_file import TensorStream

_PUBLISHED = re.compile(r"v(\d{8,})\.safetensors")


def publish(
    weights: dict[str, Tensor] | TensorStream | bytes,
    root: Path,
    version: int,
    address: str,
    canary: Canary,
    keep: int,
    adapter: bytes = b"",
) -> WeightsInfo:
    """Write `root/vVERSION.safetensors` (Hugging Face names, tied tensors once) and return its announcement.

    The file appears complete or not at all. It is not synced to the disk, because a learner that is restarted after
    a power cut publishes a new version. Of the older versions, the newest `keep` - 1 are kept and the others are
    deleted. `adapter` is the content of the file that `weights.merger` makes the weights of, if there is one. Raise
    `WeightsError` if a file cannot be written.
    """
    path = published_path(root.resolve(), version)
    partial = path.with_suffix(".partial")
    try:
        root.mkdir(parents=True, exist_ok=True)
        _delete_before(root, version, keep - 1)  # first, so that the new file gets their pages
        if isinstance(weights, Mapping):
            save_file(weights, partial, metadata={"format": "pt"})  # so that transformers can load it as a model
        elif isinstance(weights, bytes):  # an adapter in place of the weights
            partial.write_bytes(weights)
        else:
            weights.write(partial)
        let_read(partial)
        # The checksum is that of the written file, because producers read the file.
        digest, size = checksum(partial), partial.stat().st_size
        if adapter:
            published_path(root, version, adapter=True).write_bytes(adapter)
        os.replace(partial, path)
    except (OSError, SafetensorError) as error:
        with suppress(OSError):
            partial.unlink()
        raise WeightsError(f"weights of version {version} cannot be written to {path}: {error}") from error
    return WeightsInfo(
        version=version,
        path=str(path),
        size=size,
        checksum=digest,
        address=address,
        canary=canary,
        adapter_size=len(adapter),
    )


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


def _delete_before(root: Path, version: int, keep: int) -> None:
    """Delete the versions before `version` except the newest `keep` and pinned ones. Newer ones are left alone: if
    the run was resumed from an older checkpoint, a producer may still be loading them."""
    older = [found for found in published_versions(root) if found < version]
    for found in older[: max(0, len(older) - keep)]:
        if not pin_path(root, found).exists():
            _delete(root, found)
