"""Weights that stay on the learner's GPU. Their published file has no tensors, only a handle of the memory.

That memory holds one version at a time. A lock file beside the published ones says which: the learner writes both under
an exclusive lock, and engines read under a shared one. A producer that cannot use handles holds a lock on a second
file, and the learner publishes whole files for as long as anyone does. The learner holds a third while the memory
exists. Locks end with their process, and a producer needs no permission to write.
"""

from __future__ import annotations

import fcntl
import math
import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec
from safetensors.numpy import save

from gvm_stream.config import Config
from gvm_stream.errors import WeightsError
from gvm_stream.stream.weights.checksums import open_weights
from gvm_stream.stream.weights.shared_folder import is_held, opened

if TYPE_CHECKING:
    import torch

VERSION_LOCK, FILES_LOCK, OWNER_LOCK = "gpu-version.lock", "files-wanted.lock", "gpu-owner.lock"
KEY = "gpu_handle"
ENGINES = ("vllm", "transformers")
"""The engines that take handles."""


class GpuHandle(msgspec.Struct, frozen=True, kw_only=True):
    version: int
    gpu: str
    """`cuda_ipc.identity`."""
    handle: bytes
    dtype: str
    shapes: dict[str, tuple[int, ...]]
    """The tensors by their names in checkpoints, in the order in which they follow each other in the memory."""

    def as_file(self) -> bytes:
        return save({}, {KEY: msgspec.json.encode(self).decode()})


def takes_handles(config: Config) -> bool:
    """Return whether the engines of a run may be able to take the weights from the learner's GPU."""
    served = config.stream.weights_address or config.stream.nccl_address or config.sends_adapters
    return config.producer.engine in ENGINES and not served


def handle_in(path: Path) -> GpuHandle | None:
    """Return the handle in a published file; None if it has the weights themselves, or cannot be read."""
    with suppress(WeightsError), open_weights(path, "np") as file:
        if text := (file.metadata() or {}).get(KEY):
            return msgspec.json.decode(text, type=GpuHandle)
    return None


@contextmanager
def tensors_on_gpu(handle: GpuHandle, folder: Path, device: torch.device) -> Iterator[dict[str, torch.Tensor]]:
    """Yield the weights in the learner's memory, which must not be used after the block. Raise WeightsError, before the
    block, if this process cannot reach them or a newer version has taken their place."""
    import torch

    from gvm_stream.stream.weights import cuda_ipc

    if handle.gpu != cuda_ipc.identity(device):
        raise WeightsError("the engine is not on the learner's GPU")
    dtype, sizes = getattr(torch, handle.dtype), [math.prod(shape) for shape in handle.shapes.values()]
    with _version_on_gpu(folder) as version:
        if version != handle.version or not is_held(folder / OWNER_LOCK):
            raise WeightsError(f"the learner's GPU no longer has version {handle.version}")
        with cuda_ipc.imported(handle.handle, sum(sizes) * dtype.itemsize, device) as memory:
            parts = torch.split(memory.view(dtype), sizes)
            yield {name: part.view(shape) for (name, shape), part in zip(handle.shapes.items(), parts, strict=True)}


def is_replaced(handle: GpuHandle, folder: Path) -> bool:
    """Return whether the learner has a newer version on its way to the producers, or its successor will have."""
    with _version_on_gpu(folder) as version:
        return (version is not None and version > handle.version) or not is_held(folder / OWNER_LOCK)


@contextmanager
def wanting_files(folder: Path) -> Iterator[None]:
    """Have the learner publish whole files while the block runs, the first of them at once. A learner that is started
    later knows nothing of it. Raise WeightsError if it cannot be told."""
    with ExitStack() as stack:
        try:
            fcntl.flock(stack.enter_context(opened(folder / FILES_LOCK)), fcntl.LOCK_SH)
        except OSError as error:
            raise WeightsError(f"the learner cannot be asked for weights in a file: {error}") from error
        yield


@contextmanager
def _version_on_gpu(folder: Path) -> Iterator[int | None]:
    with ExitStack() as stack:
        version = None
        with suppress(OSError, ValueError):
            descriptor = stack.enter_context(opened(folder / VERSION_LOCK))
            fcntl.flock(descriptor, fcntl.LOCK_SH)
            version = int(os.read(descriptor, 32))
        yield version
