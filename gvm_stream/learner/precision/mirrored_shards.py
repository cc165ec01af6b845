"""Has the passes of a sharded model in 16 bits compute with the weights that engines get.

Engines get the master weights rounded stochastically. FSDP casts them to the nearest number, and takes no copy. So
each weight for which the two differ is mirrored about the middle between its two neighbours in 16 bits while passes
run. That inverts the bits that a cast drops, which is undone exactly, and it takes one bit a weight to remember. Only a
weight in the very middle, about one in 100,000 in bfloat16, may still be cast to the other neighbour. So may a
subnormal one in float16, whose neighbours are 6e-8 apart.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import torch
from torch import Tensor
from transformers import PreTrainedModel

from gvm_stream.models.adapters import has_adapter
from gvm_stream.models.dtypes import has_16_bits
from gvm_stream.models.stochastic_rounding import BLOCK, DROPPED_BITS, GPU_BLOCK, own_slice, rounded_slice


@contextmanager
def mirrored_shards(model: PreTrainedModel, dtype: str) -> Iterator[None]:
    """Return a context for passes in `dtype`, in which the weights must be neither changed nor saved."""
    with ExitStack() as stack:
        for block, marks in _marked(model, dtype):
            _mirror(block, marks, dtype)
            stack.callback(_mirror, block, marks, dtype)
        yield


def mirror_for_good(frozen: PreTrainedModel, dtype: str) -> None:
    """Do to a model that is never trained or saved what `mirrored_shards` does, for good."""
    for block, marks in _marked(frozen, dtype):
        _mirror(block, marks, dtype)


def _marked(model: PreTrainedModel, dtype: str) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield views of this rank's master weights, each with the packed marks of those that a cast gets wrong."""
    if not has_16_bits(dtype) or has_adapter(model):  # an adapter is computed beside the weights, which loses nothing
        return
    low = getattr(torch, dtype)
    for parameter in model.parameters():
        part, first = own_slice(parameter)
        if part.dtype != torch.float32 or not part.numel():
            continue
        part = part if part.dim() else part[None]
        height = math.ceil((BLOCK if part.is_cpu else GPU_BLOCK) / part[0].numel())
        for row in range(0, len(part), height):
            block = part[row : row + height]
            yield block, _packed(rounded_slice(block, low, first + row) != block.to(low))


def _packed(marks: Tensor) -> Tensor:
    """Return booleans as bytes of eight."""
    eighths = torch.nn.functional.pad(marks.flatten().view(torch.uint8), (0, -marks.numel() % 8)).view(8, -1)
    return (eighths << _places(marks.device)).sum(0, dtype=torch.uint8)


def _mirror(block: Tensor, packed: Tensor, dtype: str) -> None:
    dropped = (1 << DROPPED_BITS[getattr(torch, dtype)]) - 1
    marks = (packed >> _places(packed.device)).bitwise_and_(1).flatten()[: block.numel()]
    block.view(torch.int32).bitwise_xor_(marks.view(block.shape).int().mul_(dropped))


def _places(device: torch.device) -> Tensor:
    return torch.arange(8, dtype=torch.uint8, device=device)[:, None]
