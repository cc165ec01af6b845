"""A CUDA device for a torch without one. Values, autograd and autocast are real; a mark on a storage says where it is.

As on a GPU, operations refuse tensors and generators of mixed devices, and numpy refuses a tensor on the device. The
device counts the host's waits for it, the bytes on either side, and attention that would find no fused kernel. From
compute capability 8, it multiplies float32 matrices in TF32 unless torch's precision is "highest". Streams, FSDP, NCCL,
compilation and kernels that exist for CUDA alone are not emulated.
"""

from __future__ import annotations

import sys
import threading
import weakref
from collections import Counter
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from types import SimpleNamespace
from unittest.mock import patch

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils import checkpoint
from torch.utils._python_dispatch import TorchDispatchMode

from gvm_stream.learner.precision import rounded_weights
from gvm_stream.learner.publishing import gpu_buffer
from gvm_stream.models import logprobs, packed_attention

aten, CUDA = torch.ops.aten, torch.device("cuda", 0)
READING = {aten._local_scalar_dense, aten.nonzero, aten.equal, aten.masked_select, aten._unique2, aten.bincount}
"""Operations whose result, or its shape, the host must wait for."""
INDEXING = {aten.index, aten.index_put, aten.index_put_, aten._index_put_impl_}
PRODUCTS = {aten.mm, aten.addmm, aten.bmm, aten.baddbmm}
"""Their last two arguments are the factors."""


@dataclass
class Bytes:
    now: int = 0
    peak: int = 0

    def hold(self, storage):
        self.add(storage.nbytes())
        weakref.finalize(storage, self.add, -storage.nbytes()).atexit = False

    def add(self, size):
        self.now += size
        self.peak = max(self.peak, self.now)


@dataclass
class Device:
    capability: tuple[int, int] = (8, 9)
    capacity: int = 24 << 30
    """Bytes beyond which an operation raises OutOfMemoryError."""
    memory: Bytes = field(default_factory=Bytes)
    host: Bytes = field(default_factory=Bytes)
    """Main memory that holds copies from the device."""
    waits: Counter = field(default_factory=Counter)
    """By the innermost line of gvm_stream."""
    unfused_attention: int = 0

    @property
    def uses_tf32(self):
        return self.capability >= (8, 0) and torch.get_float32_matmul_precision() != "highest"

    def take(self, tensor):
        if not on_device(tensor) and not tensor.is_meta:
            if self.memory.now + storage(tensor).nbytes() > self.capacity:
                raise torch.OutOfMemoryError("CUDA out of memory")
            storage(tensor).emulated = True
            self.memory.hold(storage(tensor))
        return tensor

    def give(self, tensor):
        if not getattr(storage(tensor), "counted", False):
            storage(tensor).counted = True
            self.host.hold(storage(tensor))
        return tensor

    def wait(self):
        frame = sys._getframe()
        while frame and "/gvm_stream/" not in frame.f_code.co_filename:
            frame = frame.f_back
        if frame:
            self.waits[f"{frame.f_code.co_filename.rpartition('/gvm_stream/')[2]}:{frame.f_lineno}"] += 1


def storage(tensor):
    with torch._C.DisableTorchFunction():
        return tensor.untyped_storage()


def on_device(tensor):
    return getattr(storage(tensor), "emulated", False)


def is_cuda(device):
    return isinstance(device, str | torch.device) and str(device).startswith("cuda")


def in_tf32(tensor):
    """Round float32 values to the nearest with a mantissa of 10 bits."""
    return ((tensor.view(torch.int32) + (1 << 12)) & -(1 << 13)).view(torch.float32)


def tensors_in(*values):
    for value in values:
        if isinstance(value, Tensor):
            yield value
        elif isinstance(value, list | tuple):
            yield from tensors_in(*value)


class Transfer(torch.autograd.Function):
    @staticmethod
    def forward(ctx, tensor, device):
        ctx.device = device
        with torch._C._DisableTorchDispatch():
            copy = tensor.clone()
        return device.give(copy) if on_device(tensor) else device.take(copy)

    @staticmethod
    def backward(ctx, gradient):
        return Transfer.apply(gradient, ctx.device), None


class Generator(torch.Generator):
    def __new__(cls, device="cpu"):
        return super().__new__(cls)

    def __init__(self, device="cpu"):
        self._place = CUDA if is_cuda(device) else torch.device("cpu")

    @property
    def device(self):
        return self._place


class Calls(TorchFunctionMode):
    """Translates what names the device in Python."""

    def __init__(self, device):
        super().__init__()
        self._device = device

    def __torch_function__(self, function, types, args=(), kwargs=None):
        options, name = dict(kwargs or {}), getattr(function, "__name__", "")
        there = bool(args) and isinstance(args[0], Tensor) and on_device(args[0])
        if name == "__get__":
            answers = {"device": CUDA, "is_cuda": True, "is_cpu": False} if there else {}
            key = getattr(function.__self__, "__name__", "")
            return answers[key] if key in answers else function(*args)
        if name in ("to", "cpu", "cuda", "type_as"):
            return self._moved(*args, **options, **({"device": name} if name in ("cpu", "cuda") else {}))
        if function in (Tensor.backward, torch.autograd.backward):
            outputs = tuple(tensors_in(args[0]))
            given = tuple(tensors_in(options.get("gradient"), options.get("grad_tensors")))
            gradients = given or tuple(map(torch.ones_like, outputs))
            with self:  # for recomputed layers, and for backward functions in Python
                return torch.autograd.graph._engine_run_backward(
                    outputs, gradients, False, False, (), allow_unreachable=True, accumulate_grad=True
                )
        if there and name in ("numpy", "__array__"):
            raise TypeError("can't convert cuda:0 device type tensor to numpy")
        if there and name == "tolist":
            self._device.wait()
        if there and name == "scaled_dot_product_attention" and args[0].shape[2] > 4:  # not a probe of few tokens
            self._device.unfused_attention += not self._fused(*args, **options)
        options.pop("pin_memory", None)
        created = is_cuda(options.get("device")) and name != "_parse_to"
        if (generator := options.get("generator")) and is_cuda(generator.device) != (created or there):
            raise RuntimeError(f"Expected a generator of the tensor's device in {name}, but found {generator.device}")
        result = function(*args, **options | ({"device": "cpu"} if created else {}))
        if not isinstance(result, Tensor) or not (created or (there and name == "new_tensor")):
            return result
        if name in ("tensor", "as_tensor", "asarray", "new_tensor") and not on_device(result):
            return self._moved(result, CUDA)
        return self._device.take(result)

    def _moved(self, tensor, *args, copy=False, **options):
        if args and isinstance(args[0], Tensor):
            args = (CUDA if on_device(args[0]) else args[0].device, args[0].dtype)
        where, dtype, non_blocking, _ = torch._C._nn._parse_to(*args, **options)
        if where is not None and where.type == "meta":
            return tensor.to(where, dtype)
        if where is None or is_cuda(where) == on_device(tensor):
            return tensor.to(dtype or tensor.dtype, copy=copy)
        if not non_blocking:
            self._device.wait()
        return Transfer.apply(tensor.to(dtype or tensor.dtype), self._device)

    def _fused(self, query, key, value, attn_mask=None, **_):
        """Only flash attention has grouped queries, in 16 bits and without a mask. It and bfloat16 need Ampere."""
        dtype = torch.get_autocast_dtype("cpu") if torch.is_autocast_enabled("cpu") else value.dtype
        if self._device.capability < (8, 0):
            return dtype != torch.bfloat16 and query.shape[1] == key.shape[1]
        return query.shape[1] == key.shape[1] or (dtype != torch.float32 and attn_mask is None)


class Operations(TorchDispatchMode):
    """Checks the devices of every operation, also in backward passes, and marks its results."""

    def __init__(self, device):
        super().__init__()
        self._device = device

    def __torch_dispatch__(self, operation, types, args=(), kwargs=None):
        with torch._C.DisableTorchFunction():
            return self._run(operation, args, kwargs or {})

    def _run(self, operation, args, options):
        inputs, kind = list(tensors_in(*args, *options.values())), operation.overloadpacket
        if not any(map(on_device, inputs)):
            return operation(*args, **options)
        if kind is aten.copy_:
            if on_device(args[0]) != on_device(args[1]) and args[1].dim() and not any(args[2:]):
                self._device.wait()
            if not on_device(args[0]):
                self._device.give(args[0])
            return operation(*args, **options)
        indices = list(tensors_in(args[1])) if kind in INDEXING and on_device(args[0]) else []
        if any(one.dim() and not on_device(one) and all(one is not index for index in indices) for one in inputs):
            raise RuntimeError(f"Expected all tensors to be on the same device, but found cuda:0 and cpu in {kind}")
        if kind in READING or any(index.dtype == torch.bool or not on_device(index) for index in indices):
            self._device.wait()
        if kind in PRODUCTS and args[-1].dtype == torch.float32 and self._device.uses_tf32:
            args = (*args[:-2], *map(in_tf32, args[-2:]))
        result = operation(*args, **options)
        for tensor in tensors_in(result):
            self._device.take(tensor)
        return result


@contextmanager
def emulated_cuda(precision="highest", **described):
    """Yield the `Device`, which this thread and those that start meanwhile have. `precision` is torch's for float32
    products at the start; the learner's process sets "high"."""
    device, start = Device(**described), threading.Thread._bootstrap_inner
    autocast, enabled, dtype = torch.autocast.__init__, torch.is_autocast_enabled, torch.get_autocast_dtype

    def in_thread(thread):
        with Calls(device), Operations(device):
            start(thread)

    replaced = {
        threading.Thread: {"_bootstrap_inner": in_thread},
        torch: {
            "Generator": Generator,
            "is_autocast_enabled": lambda kind="cpu": enabled("cpu"),
            "get_autocast_dtype": lambda kind: dtype("cpu"),
        },
        torch.autocast: {
            "__init__": lambda self, device_type, *args, **options: autocast(self, "cpu", *args, **options)
        },
        torch.cuda: {
            "device_count": lambda: 1,
            "get_device_capability": lambda *_: device.capability,
            "get_device_properties": lambda *_: SimpleNamespace(total_memory=device.capacity),
            "max_memory_reserved": lambda *_: device.memory.peak,
            "mem_get_info": lambda *_: (device.capacity - device.memory.now, device.capacity),
            "get_rng_state": lambda *_: torch.get_rng_state(),
            "set_rng_state": lambda *_: None,
            "is_current_stream_capturing": lambda: False,
        },
        logprobs: {"FUSED_DEVICES": ()},
        rounded_weights: {"FUSED_DEVICES": ()},
        packed_attention: {"DEVICES": ()},
        gpu_buffer: {"DEVICES": ()},
        checkpoint: {
            "_infer_device_type": lambda *_: "cpu",
            "_allowed_determinism_checks_to_fns": {"default": lambda tensor: None},
        },
    }
    with ExitStack() as stack:
        stack.callback(torch.set_float32_matmul_precision, torch.get_float32_matmul_precision())
        torch.set_float32_matmul_precision(precision)
        for owner, values in replaced.items():
            stack.enter_context(patch.multiple(owner, **values))
        with Calls(device), Operations(device):
            yield device
