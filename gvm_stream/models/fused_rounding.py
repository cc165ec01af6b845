"""`stochastic_rounding.rounded` as one Triton kernel for all tensors of a model, with the same result bit for bit."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch
import triton  # type: ignore[import-untyped]
import triton.language as tl  # type: ignore[import-untyped]
from torch import Tensor

from gvm_stream.models.stochastic_rounding import DROPPED_BITS, LARGEST_NAN, own_corner, own_slice, random_bits

BLOCK = tl.constexpr(8192)
"""Number of weights that a program rounds."""
WARPS = 8
FIELDS = tl.constexpr(7)
"""A tensor's row in the table has its address, that of its copy, its size, its width, its first program, and its first
row and column, which are 0 unless it is sharded."""


class FusedRounding:
    """Rounds contiguous float32 tensors into their copies. All must stay where they are in memory."""

    def __init__(self, weights: Sequence[Tensor], copies: Sequence[Tensor]) -> None:
        rows, columns = np.array([own_corner(weight) for weight in weights]).T
        weights, copies = ([own_slice(tensor)[0] for tensor in tensors] for tensors in (weights, copies))
        device, self._like = weights[0].device, copies[0]
        sizes = np.array([weight.numel() for weight in weights])
        widths = np.array([max(1, weight.shape[-1]) if weight.dim() else 1 for weight in weights])
        programs = -(-sizes // BLOCK.value)
        addresses = ([tensor.data_ptr() for tensor in tensors] for tensors in (weights, copies))
        table = np.stack([*addresses, sizes, widths, programs.cumsum() - programs, rows, columns], 1)
        self._table = torch.from_numpy(table).to(device)
        self._owners = torch.from_numpy(np.arange(len(weights), dtype=np.int32).repeat(programs)).to(device)
        self._of_rows = random_bits(0, int((rows + sizes // widths).max()).bit_length()).to(device)
        self._of_columns = random_bits(1, int((columns + widths).max()).bit_length()).to(device)

    def __call__(self) -> None:
        with torch.cuda.device_of(self._table):  # type: ignore[no-untyped-call]
            rounding_kernel[(len(self._owners),)](
                self._table,
                self._owners,
                self._of_rows,
                self._of_columns,
                self._like,
                spacing=1 << DROPPED_BITS[self._like.dtype],
                largest_nan=LARGEST_NAN,
                num_warps=WARPS,
            )


@triton.jit  # type: ignore[untyped-decorator]
def rounding_kernel(
    table: tl.tensor,
    owners: tl.tensor,
    of_rows: tl.tensor,
    of_columns: tl.tensor,
    like: tl.tensor,
    spacing: tl.tensor,
    largest_nan: tl.tensor,
) -> None:
    """`owners` has the tensor of each program, and `like` the type of the copies."""
    entry = table + FIELDS * tl.load(owners + tl.program_id(0))
    weight = tl.load(entry).to(tl.pointer_type(tl.int32))
    copy = tl.load(entry + 1).to(like.dtype)
    size, width = tl.load(entry + 2), tl.load(entry + 3)
    first = (tl.program_id(0) - tl.load(entry + 4)) * BLOCK
    places = first + tl.arange(0, BLOCK)
    inside = places < size
    from_row = (first % width).to(tl.int32) + tl.arange(0, BLOCK)  # division in 64 bits would take longer than the rest
    rows, columns = first // width + from_row // width.to(tl.int32), from_row % width.to(tl.int32)
    of_row = tl.load(of_rows + tl.load(entry + 5) + rows, mask=inside)
    noise = (of_row ^ tl.load(of_columns + tl.load(entry + 6) + columns)) & (spacing - 1)
    bits = (tl.minimum(tl.load(weight + places, mask=inside), largest_nan) + noise) & -spacing
    tl.store(copy + places, bits.to(tl.float32, bitcast=True).to(like.dtype.element_ty), mask=inside)
