"""GPU memory that another process can map, by the CUDA driver's interprocess calls.

torch's own sharing would take the memory from its allocator, whose expandable segments can be shared only with a system
call that containers forbid.
"""

from __future__ import annotations

import ctypes
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from types import SimpleNamespace

import torch
from torch import Tensor

from gvm_stream.errors import WeightsError

LAZY_PEER_ACCESS = 1
"""The one flag that `cuIpcOpenMemHandle` takes."""


class _Handle(ctypes.Structure):
    _fields_ = (("content", ctypes.c_ubyte * 64),)


@contextmanager
def exported(size: int, device: torch.device) -> Iterator[tuple[Tensor, bytes]]:
    """Yield `size` new bytes on a GPU, and their handle for other processes. Raise WeightsError if CUDA refuses."""
    address, handle = ctypes.c_uint64(), _Handle()
    _call(device, "cuMemAlloc_v2", ctypes.byref(address), ctypes.c_size_t(size))
    try:
        _call(device, "cuIpcGetMemHandle", ctypes.byref(handle), address)
        yield _tensor(address.value, size, device), bytes(handle)
    finally:
        _call(device, "cuMemFree_v2", address)


@contextmanager
def imported(handle: bytes, size: int, device: torch.device) -> Iterator[Tensor]:
    """Yield the bytes that another process has `exported`. They must not be used after the block."""
    address = ctypes.c_uint64()
    _call(device, "cuIpcOpenMemHandle_v2", ctypes.byref(address), _Handle.from_buffer_copy(handle), LAZY_PEER_ACCESS)
    try:
        yield _tensor(address.value, size, device)
    finally:
        _call(device, "cuIpcCloseMemHandle", address)


def identity(device: torch.device) -> str:
    """Return a name of the GPU that is the same in all processes."""
    return str(torch.cuda.get_device_properties(device).uuid) if device.type == "cuda" else device.type


def _tensor(address: int, size: int, device: torch.device) -> Tensor:
    described = {"shape": (size,), "typestr": "|u1", "data": (address, False), "version": 2}
    try:
        return torch.as_tensor(SimpleNamespace(__cuda_array_interface__=described), device=device)
    except (RuntimeError, TypeError) as error:
        raise WeightsError(f"torch cannot use CUDA's shared memory: {error}") from error


def _call(device: torch.device, name: str, *arguments: object) -> None:
    driver = _driver()
    with torch.cuda.device(device):
        torch.cuda.synchronize()  # which also gives this thread the device's context
        if status := getattr(driver, name)(*arguments):
            driver.cuGetErrorString(status, ctypes.byref(text := ctypes.c_char_p(b"")))
            raise WeightsError(f"{name} has failed with status {status}: {(text.value or b'').decode()}")


@cache
def _driver() -> ctypes.CDLL:
    try:
        return ctypes.CDLL("libcuda.so.1")
    except OSError as error:
        raise WeightsError(f"CUDA's driver cannot be loaded: {error}") from error
