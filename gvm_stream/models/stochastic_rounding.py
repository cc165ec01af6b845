"""Stochastic rounding of trained weights to 16 bits (Gupta et al., arXiv 1502.02551).

Most weights begin as bfloat16 numbers and move by less than half the distance to the next one. Rounding to the nearest
number would take them back to where they began. Stochastic rounding keeps the update in expectation.

The random bits depend on a weight's position alone. So every process and device gets the same result, and a weight that
has hardly moved is the same in consecutive versions, which keeps their deltas small.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from functools import lru_cache

import numpy as np
import torch
from torch import Tensor
from torch.distributed.tensor import DTensor

DROPPED_BITS = {torch.bfloat16: 16, torch.float16: 13}
"""Number of mantissa bits that float32 has beyond each type."""
BLOCK = 1 << 20
"""Number of weights that are processed at a time."""
GPU_BLOCK = 8 * BLOCK
"""The same on a GPU, where launching a kernel costs more than a smaller block does."""
LARGEST_NAN = 0x7FFF0000
"""Random bits would carry into the sign of a larger NaN, such as that of CUDA, and make it 0."""


def rounded(weight: Tensor, dtype: torch.dtype, row: int = 0, column: int = 0) -> Tensor:
    """Return `weight` in `dtype`, rounded stochastically; integers stay as they are. A sharded weight gets the values
    that the whole one would. For a block of a matrix, give its first row and column."""
    if not weight.is_floating_point():
        return weight
    if dtype not in DROPPED_BITS or weight.dtype == dtype or not weight.numel():
        return weight.to(dtype)
    if isinstance(weight, DTensor):
        copy = torch.empty_like(weight.detach(), dtype=dtype)  # `from_local` would move an offloaded part to the GPU
        own_slice(copy)[0].copy_(rounded(own_slice(weight)[0], dtype, *own_corner(weight)))
        return copy
    matrix, spacing = weight.detach().reshape(-1, *weight.shape[-1:] or [1]), 1 << DROPPED_BITS[dtype]
    # The exclusive or of a number for the row and one for the column is uniform, and independent for any two weights.
    of_rows, of_columns = (
        random_bits(axis, (first + size).bit_length())[first : first + size].to(weight.device, non_blocking=True)
        % spacing
        for axis, (first, size) in enumerate(zip((row, column), matrix.shape, strict=True))
    )
    result = torch.empty_like(matrix, dtype=dtype)
    height = max(1, (BLOCK if weight.is_cpu else GPU_BLOCK) // len(of_columns))
    for first in range(0, len(matrix), height):
        rows = slice(first, first + height)
        bits = matrix[rows].float().view(torch.int32).clamp(max=LARGEST_NAN).add_(of_rows[rows, None] ^ of_columns)
        result[rows] = bits.bitwise_and_(-spacing).view(torch.float32)
    return result.reshape(weight.shape)


def own_corner(weight: Tensor) -> tuple[int, int]:
    """Return the row and the column at which this rank's part of a weight begins. A vector is one row."""
    first = own_slice(weight)[1]
    return (0, first) if weight.dim() < 2 else (first * math.prod(weight.shape[1:-1]), 0)


def own_slice(weight: Tensor) -> tuple[Tensor, int]:
    """Return this rank's part of a weight, which shares its memory, and the index at which that part begins."""
    if not isinstance(weight, DTensor):
        return weight.detach(), 0
    mesh = weight.device_mesh
    return weight.detach().to_local(), mesh.get_local_rank() * math.ceil(len(weight) / mesh.size())  # type: ignore[attr-defined]


def as_evaluated(weight: Tensor, evaluated: Tensor, start: Tensor | None, dtype: torch.dtype) -> Tensor:
    """Return a master weight in `dtype`, with the value that the run has `evaluated`: that of `rounded` in the run's
    type. `start` is its value before training, if that is known."""
    if evaluated.dtype == dtype:
        return evaluated
    if start is not None and torch.equal(weight, start):
        return weight.to(dtype)
    if start is not None and not torch.equal(start.to(dtype), start):
        return evaluated.to(dtype)  # unbiased here, too, and with half the variance
    return rounded(evaluated, dtype)


@dataclass
class KeptUpdate:
    """Share of the update that rounded weights have: their change, projected on the update."""

    squared_norm: float = 0.0
    product: float = 0.0
    product_in_bfloat16: float = 0.0

    def add(self, start: Tensor, trained: Tensor, saved: Tensor, computed_in: torch.dtype = torch.float32) -> None:
        """The change of `saved` counts from the first weights of a run that `computed_in` this type."""
        tensors = start, rounded(start, computed_in), trained, saved
        blocks = (torch.split(tensor.detach().flatten(), BLOCK) for tensor in tensors)
        for exact, before, after, copy in zip(*blocks, strict=True):
            update, before = (after.float() - exact).nan_to_num(0.0), before.to(copy.dtype)
            self.squared_norm += float(update @ update)
            self.product += float(update @ (copy.float() - before).nan_to_num(0.0))
            self.product_in_bfloat16 += float(update @ (copy.bfloat16().float() - before.bfloat16()).nan_to_num(0.0))

    @property
    def share(self) -> float:
        return self.product / self.squared_norm

    @property
    def share_in_bfloat16(self) -> float:
        """The share for a program that loads the saved weights in bfloat16."""
        return self.product_in_bfloat16 / self.squared_norm


@lru_cache(maxsize=64)
def random_bits(seed: int, log_size: int) -> Tensor:
    """Return 2^`log_size` numbers of 16 bits. numpy keeps this generator's stream the same in all its releases."""
    return torch.from_numpy(np.random.RandomState(seed).randint(1 << 16, size=1 << log_size, dtype=np.int32))
