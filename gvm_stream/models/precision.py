"""Computing in bfloat16: how much it rounds, and how a CPU without instructions for it gets along."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle
from transformers import PreTrainedModel

from gvm_stream.private_names import dispatch_mode, has_native_bfloat16

_PRODUCTS = {getattr(torch.ops.aten, name).default for name in ("mm", "addmm", "bmm", "baddbmm")}
_BLOCK = 1 << 22
"""Number of weights that are converted at a time. Larger copies would each need new pages from the system."""


def dithered(model: PreTrainedModel, first_row: int) -> RemovableHandle:
    """Return a context in which the embeddings of the rows from `first_row` on are moved by the last bit of bfloat16.

    Every later rounding then falls differently, as it does in another correct program. The difference between a row and
    its dithered copy is therefore the size of rounding in this model with these weights.
    """

    def dither(module: nn.Module, inputs: object, output: Tensor) -> Tensor:
        noise = torch.rand(output.shape, generator=torch.Generator().manual_seed(0)) - 0.5
        noise[:first_row] = 0
        return (output * (1 + torch.finfo(torch.bfloat16).eps * noise.to(output.device))).to(output.dtype)

    return model.get_input_embeddings().register_forward_hook(dither)


def fast_products(device: torch.device, dtype: str) -> AbstractContextManager[object]:
    """Return a context for passes in `dtype`. Without instructions for bfloat16, torch multiplies such matrices up to
    fifteen times as slowly as it does in float32."""
    emulated = device.type == "cpu" and dtype == "bfloat16" and not has_native_bfloat16()
    return _Float32Products() if emulated else nullcontext()


class _Float32Products(dispatch_mode()):  # type: ignore[misc]
    """Multiplies bfloat16 matrices as hardware does: sums are float32, and the result is rounded once."""

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:  # noqa: ANN401
        if func in _PRODUCTS and all(arg.dtype == torch.bfloat16 for arg in args):
            if func is torch.ops.aten.mm.default and args[1].numel() > _BLOCK:
                left, blocks = args[0].float(), args[1].split(max(1, _BLOCK // len(args[1])), dim=1)
                return torch.cat([func(left, block.float()).bfloat16() for block in blocks], dim=1)
            return func(*(arg.float() for arg in args), **(kwargs or {})).bfloat16()
        return func(*args, **(kwargs or {}))
