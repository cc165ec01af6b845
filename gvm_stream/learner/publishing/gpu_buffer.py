"""The learner's end of `stream/weights/gpu_handle.py`: GPU memory with the newest published weights."""

from __future__ import annotations

import fcntl
import logging
import os
import threading
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from pathlib import Path

import torch
from torch import Tensor

from gvm_stream.config import Config
from gvm_stream.errors import WeightsError
from gvm_stream.stream.sizing.memory_needs import learner_memory, shape_of
from gvm_stream.stream.weights import cuda_ipc
from gvm_stream.stream.weights.checksums import let_read
from gvm_stream.stream.weights.gpu_handle import FILES_LOCK, OWNER_LOCK, VERSION_LOCK, GpuHandle, takes_handles
from gvm_stream.stream.weights.shared_folder import is_held, opened
from gvm_stream.stream.weights.tensor_file import TensorStream

log = logging.getLogger(__name__)

DEVICES = ("cuda",)
WATCH_S = 0.25
"""Time between two looks for a producer that wants a file."""
JOINED = 1 << 26
"""Number of weights that are collected for one copy. With an adapter, they exist only until then."""


def may_share_gpu(config: Config, device: torch.device) -> bool:
    """Return whether the engines may be able to take the weights from the learner's device."""
    return device.type in DEVICES and takes_handles(config)


class GpuBuffer:
    """`wake` is called in a thread while a producer waits for a file."""

    def __init__(self, config: Config, folder: Path, device: torch.device, wake: Callable[[], None]) -> None:
        self._config, self._folder, self._device = config, folder, device
        self._allocation = ExitStack()
        self._memory: tuple[Tensor, bytes] | None = None
        self._usable = True
        self._has_newest = False
        """True if the newest published version has no whole file."""
        self._is_file_missing = False
        self._looking = threading.Lock()
        """A look at the producers' lock takes it for a moment, which another thread would take for a request."""
        self._closed = threading.Event()
        threading.Thread(target=self._watch, args=[wake], name="file-requests", daemon=True).start()

    def is_file_missing(self) -> bool:
        """Return whether a producer has asked for the newest version in a file. Only `take` makes it False again."""
        with self._looking:
            self._is_file_missing |= self._has_newest and is_held(self._folder / FILES_LOCK)
            return self._is_file_missing

    def take(self, version: int, stream: TensorStream | None) -> GpuHandle | None:
        """Copy the weights of a new version, and return their handle. Return None if they need a file, as they do
        without a `stream`."""
        with self._looking:
            handle = self._fill(version, stream) if stream and self._usable else None
            self._has_newest, self._is_file_missing = bool(handle), False
        return handle

    def _fill(self, version: int, stream: TensorStream) -> GpuHandle | None:
        try:
            if not self._memory:
                self._memory = self._allocate(stream)
            if is_held(self._folder / FILES_LOCK):
                return None
            with opened(self._folder / VERSION_LOCK, os.O_RDWR) as lock:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                os.write(lock, b"%20d" % version)  # first, since a killed learner may leave a part of the weights
                return self._copy(version, stream, *self._memory)
        except BlockingIOError:  # an engine is still reading the version before
            return None
        except (WeightsError, OSError) as error:
            log.info("weights reach the engines through files: %s", error)
            self._usable = False
            return None

    def close(self) -> None:
        self._closed.set()
        self._memory = None
        self._allocation.close()

    def _allocate(self, stream: TensorStream) -> tuple[Tensor, bytes]:
        """The memory plan does not count the buffer, so it takes only what the plan has left."""
        config, size = self._config, sum(tensor.nbytes for tensor in stream.shapes.values())
        if any(tensor.dtype != getattr(torch, config.model.dtype) for tensor in stream.shapes.values()):
            raise WeightsError("the model has tensors of several types")
        planned = learner_memory(config, shape_of(config.model.source)).total
        if size > _room(self._device, planned):
            raise WeightsError(f"the GPU has no room for a further copy of {size / 2**30:.1f} GiB")
        for name in (VERSION_LOCK, FILES_LOCK, OWNER_LOCK):  # new ones, without what an earlier learner was told
            (path := self._folder / name).unlink(missing_ok=True)
            path.touch()
            let_read(path)
        memory = self._allocation.enter_context(cuda_ipc.exported(size, self._device))
        fcntl.flock(self._allocation.enter_context(opened(self._folder / OWNER_LOCK)), fcntl.LOCK_SH)
        return memory

    def _copy(self, version: int, stream: TensorStream, memory: Tensor, handle: bytes) -> GpuHandle:
        dtype = self._config.model.dtype
        shapes = copy_into(memory.view(getattr(torch, dtype)), stream.tensors)
        _wait_for(self._device)
        return GpuHandle(
            version=version, gpu=cuda_ipc.identity(self._device), handle=handle, dtype=dtype, shapes=shapes
        )

    def _watch(self, wake: Callable[[], None]) -> None:
        while not self._closed.wait(WATCH_S):
            if self.is_file_missing():
                wake()


def copy_into(memory: Tensor, tensors: Iterable[tuple[str, Tensor]]) -> dict[str, tuple[int, ...]]:
    """Fill `memory` with the tensors, one after the other, and return their shapes."""
    shapes, waiting, count = {}, list[Tensor](), 0
    for name, tensor in tensors:
        shapes[name] = tuple(tensor.shape)
        waiting.append(tensor.flatten())
        count += tensor.numel()
        if count >= min(JOINED, len(memory)):
            torch.cat(waiting, out=memory[:count])
            memory, waiting, count = memory[count:], [], 0
    assert not len(memory), "the tensors fill the memory"
    return shapes


def _room(device: torch.device, planned: float) -> float:
    """Return the free bytes of a GPU that a learner with this plan will not need."""
    return torch.cuda.mem_get_info(device)[0] - max(0, planned - torch.cuda.memory_reserved(device))


def _wait_for(device: torch.device) -> None:
    torch.cuda.synchronize(device)
