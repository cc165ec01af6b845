"""Rounding error of each `model.dtype`, autocast to it, and the fastest matrix multiplication in it on a CPU."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import cache
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.utils.hooks import RemovableHandle
from transformers import PreTrainedModel

from gvm_stream.dependencies.private_names import dispatch_mode, has_native_bfloat16
from gvm_stream.models import switches
from gvm_stream.models.dtypes import has_16_bits
from gvm_stream.models.stochastic_rounding import DROPPED_BITS

_PRODUCTS = {getattr(torch.ops.aten, name).default for name in ("mm", "addmm", "bmm", "baddbmm")}
_BLOCK = 1 << 22
"""Number of weights that are converted at a time. Larger copies would each need new pages from the system."""
_ONEDNN_WIDTH = 256
"""Hidden size from which oneDNN makes up for the kernel that it generates for every new shape."""
_TF32_EPS = 2.0**-10
"""Relative size of the last bit of TF32, in which a learner on a GPU multiplies float32 matrices."""
SHORT = 192
"""Number of queries below which sdpa on a CPU takes 32 at a time."""


def dtype_name(dtype: torch.dtype) -> str:
    """Return the name that a type has as `model.dtype`."""
    return str(dtype).removeprefix("torch.")


def autocast(device: torch.device, dtype: str, *, cache: bool = True) -> torch.autocast:
    """Return the context in which float32 weights are computed with in `dtype`. With `cache`, each is cast once."""
    low = getattr(torch, dtype) if has_16_bits(dtype) else None
    return torch.autocast(device.type, low, enabled=low is not None, cache_enabled=cache)


def dithered(model: PreTrainedModel, first_row: int) -> RemovableHandle:
    """Return a context in which the embeddings of the rows from `first_row` on are moved by their last bit.

    Every later rounding then falls differently, as it does in another correct program. The difference between a row and
    its dithered copy is therefore the size of rounding in this model with these weights.
    """

    def dither(module: nn.Module, inputs: object, output: Tensor) -> Tensor:
        noise = torch.rand(output.shape, generator=torch.Generator().manual_seed(0)) - 0.5
        noise[:first_row] = 0
        device = output.device.type
        dtype = torch.get_autocast_dtype(device) if torch.is_autocast_enabled(device) else output.dtype
        eps = max(torch.finfo(dtype).eps, _TF32_EPS if output.is_cuda else 0.0)
        return (output + output * (eps * noise.to(output.device))).to(output.dtype)

    return model.get_input_embeddings().register_forward_hook(dither)


def fast_products(
    device: torch.device, dtype: str, model: PreTrainedModel | None = None
) -> AbstractContextManager[object]:
    """Return a context for passes of `model` in `dtype`. Without instructions for bfloat16, torch multiplies such
    matrices up to fifteen times as slowly as it does in float32, and few processors have any for float16. For float32,
    see `onednn_is_exact`."""
    if device.type != "cpu" or switches.CPU_PRODUCTS in switches.turned_off:
        return nullcontext()
    if has_16_bits(dtype):
        return nullcontext() if dtype == "bfloat16" and has_native_bfloat16() else _Float32Products()
    wide = model is not None and getattr(model.config.get_text_config(), "hidden_size", 0) >= _ONEDNN_WIDTH
    return _onednn() if wide and onednn_is_exact() else nullcontext()


def fast_long_products(dtype: str, model: PreTrainedModel) -> AbstractContextManager[object]:
    """Return `fast_products` for a pass over hundreds of tokens on a CPU. Where oneDNN only emulates bfloat16 with
    AVX-512, that takes four times as long as converting the weights."""
    found: dict[str, object] = getattr(torch.cpu, "get_capabilities", dict)()
    emulated = dtype == "bfloat16" and found.get("avx512_f") and not (found.get("avx512_bf16") or found.get("amx_bf16"))
    if emulated and switches.CPU_PRODUCTS not in switches.turned_off:
        return _Float32Products()
    return fast_products(model.device, dtype, model)


def fast_attention(query: Tensor) -> AbstractContextManager[object]:
    """Return a context for sdpa with queries [B, heads, L, size]. For short ones, its fused kernel makes so many small
    products that it takes three times as long as plain ones, if they go to oneDNN."""
    if torch.compiler.is_compiling() or not query.is_cpu or len(query) > 1 or query.shape[2] >= SHORT:
        return nullcontext()
    slow = query.dtype == torch.float32 and torch.backends.mkldnn.matmul.fp32_precision == "bf16"  # type: ignore[attr-defined]
    return sdpa_kernel(SDPBackend.MATH) if slow else nullcontext()


@cache
def onednn_is_exact() -> bool:
    """Return whether the precision "medium" only changes the library that multiplies float32 matrices.

    It hands them to oneDNN, which may round them to bfloat16 but does so only with AMX. On AMD's processors oneDNN is
    twice as fast as MKL, which leaves AVX-512 unused there. Products with an identity matrix show that no bit is lost.
    """
    found: dict[str, object] = getattr(torch.cpu, "get_capabilities", dict)()
    if not found.get("avx512_bf16") or found.get("amx_bf16"):
        return False
    values, identity = torch.linspace(1, 2, 512 * 512).view(512, 512), torch.eye(512)
    with _onednn(), torch.autocast("cpu", enabled=False):
        products = [(part @ identity.T, (identity @ part.T).T, part) for part in (values[:1], values[:16], values)]
    return all(torch.equal(left, part) and torch.equal(right, part) for left, right, part in products)


@contextmanager
def _onednn() -> Iterator[None]:
    before = torch.get_float32_matmul_precision()
    torch.set_float32_matmul_precision("medium")
    try:
        yield
    finally:
        torch.set_float32_matmul_precision(before)


class _Float32Products(dispatch_mode()):  # type: ignore[misc]
    """Multiplies 16-bit matrices as hardware does: sums are float32, and the result is rounded once."""

    @classmethod
    def ignore_compile_internals(cls) -> bool:
        """Without this, torch.compile silently compiles nothing in this mode."""
        return True

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:  # noqa: ANN401
        if func in _PRODUCTS and all(arg.dtype in DROPPED_BITS for arg in args):
            dtype = args[0].dtype
            if func is torch.ops.aten.mm.default and args[1].numel() > _BLOCK:
                left, blocks = args[0].float(), args[1].split(max(1, _BLOCK // len(args[1])), dim=1)
                return torch.cat([func(left, block.float()).to(dtype) for block in blocks], dim=1)
            return func(*(arg.float() for arg in args), **(kwargs or {})).to(dtype)
        return func(*args, **(kwargs or {}))
