"""Stochastic rounding of trained weights to 16 bits (Gupta et al., arXiv 1502.02551).

Most weights begin as bfloat16 numbers and move by less than half the distance to the next one. Rounding to the nearest
number would take them back to where they began. Stochastic rounding keeps the update in expectation.

The random bits depend on a weight's position alone. So every process and device gets the same result, and a weight that
has hardly moved is the same in consecutive versions, which keeps their deltas small.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache

import numpy as np
import torch
from torch import Tensor

DROPPED_BITS = {torch.bfloat16: 16, torch.float16: 13}
"""Number of mantissa bits that float32 has beyond each type."""
BLOCK = 1 << 20
"""Number of weights that are processed at a time."""


def rounded(weight: Tensor, dtype: torch.dtype, row: int = 0, column: int = 0) -> Tensor:
    """Return `weight` in `dtype`, rounded stochastically. For a block of a matrix, give its first row and column."""
    if dtype not in DROPPED_BITS or weight.dtype == dtype or not weight.numel():
        return weight.to(dtype)
    matrix, spacing = weight.detach().reshape(-1, *weight.shape[-1:] or [1]), 1 << DROPPED_BITS[dtype]
    # The exclusive or of a number for the row and one for the column is uniform, and independent for any two weights.
    of_rows, of_columns = (
        _random_bits(axis, (first + size).bit_length())[first : first + size].to(weight.device) % spacing
        for axis, (first, size) in enumerate(zip((row, column), matrix.shape, strict=True))
    )
    result, height = torch.empty_like(matrix, dtype=dtype), max(1, BLOCK // len(of_columns))
    for first in range(0, len(matrix), height):
        rows = slice(first, first + height)
        bits = (of_rows[rows, None] ^ of_columns).add_(matrix[rows].float().view(torch.int32))
        result[rows] = bits.bitwise_and_(-spacing).view(torch.float32)
    return result.reshape(weight.shape)


def as_evaluated(weight: Tensor, start: Tensor | None, dtype: torch.dtype, computed_in: torch.dtype) -> Tensor:
    """Return a master weight in `dtype`, with the value that the run has evaluated. `start` is its value before
    training, if that is known.

    A run in bfloat16 trains, samples and evaluates the nearest numbers to its master weights, so these are its model.
    """
    if not weight.is_floating_point() or (start is not None and torch.equal(weight, start)):
        return weight.to(dtype)
    weight = weight.to(computed_in)
    if start is not None and not torch.equal(start.to(dtype), start):
        return weight.to(dtype)  # unbiased here, too, and with half the variance
    return rounded(weight, dtype)


@dataclass
class KeptUpdate:
    """Share of the update that rounded weights have: their change, projected on the update."""

    squared_norm: float = 0.0
    product: float = 0.0
    product_in_bfloat16: float = 0.0

    def add(self, start: Tensor, trained: Tensor, saved: Tensor) -> None:
        blocks = (torch.split(tensor.detach().flatten(), BLOCK) for tensor in (start, trained, saved))
        for before, after, copy in zip(*blocks, strict=True):
            update, before = (after.float() - before).nan_to_num(0.0), before.to(copy.dtype)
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
def _random_bits(seed: int, log_size: int) -> Tensor:
    """Return 2^`log_size` numbers of 16 bits. numpy keeps this generator's stream the same in all its releases."""
    return torch.from_numpy(np.random.RandomState(seed).randint(1 << 16, size=1 << log_size, dtype=np.int32))
