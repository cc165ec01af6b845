"""A preallocated key-value cache whose rows belong to requests of different lengths.

Row r holds the keys and values of one sequence at positions 0, 1, ... Positions behind the length of a row hold values
of earlier requests, which the attention mask hides.
"""

from __future__ import annotations

import math
import mmap

import torch
from torch import Tensor
from transformers import Cache


class Filled(Exception):
    """Ends a prefill at the keys and values of the last layer, since nothing that comes after them is used."""


class SlotCache(Cache):
    """A cache with `slots` rows of `length` positions in every layer, for models that use the standard cache interface.

    Before each forward pass the caller says where the new keys and values go, with `expect_prefill` or `expect_decode`.
    """

    def __init__(self, slots: int, length: int) -> None:
        super().__init__(layers=[])
        self._slots, self._length = slots, length
        self._stores: dict[int, tuple[Tensor, Tensor]] = {}
        # Layer -> (keys, values), each [slots, length, heads, head size]. A position of a row is contiguous in memory,
        # so one `index_copy_` writes tokens to any rows and positions.
        self._targets = torch.empty(0, dtype=torch.int64)
        self._view: tuple[int, int] | None = None
        self._past = 0
        self._updates = 0
        """Number of calls of `update` in the running pass."""
        self._needed: int | None = None
        """Their number in a whole pass, which the first pass shows."""

    def expect_prefill(self, rows: Tensor, width: int) -> None:
        """Prepare for a pass over positions 0 .. width - 1 of `rows` (int64 [B]) that attends to nothing older.
        Every such pass but the first ends with `Filled`."""
        self._needed, self._updates = self._needed or self._updates or None, 0
        positions = torch.arange(width, device=rows.device)
        self._targets = (rows[:, None] * self._length + positions).flatten()
        self._view, self._past = None, 0

    def expect_decode(self, positions: Tensor, width: int) -> None:
        """Prepare for a pass that computes one token at `positions` (int64 [n]) of rows 0 .. n - 1 and attends to the
        first `width` positions."""
        rows = torch.arange(len(positions), device=positions.device)
        self._targets = rows * self._length + positions
        self._view, self._past = (len(positions), width), width - 1

    def update(
        self, key_states: Tensor, value_states: Tensor, layer_idx: int, *args: object, **kwargs: object
    ) -> tuple[Tensor, Tensor]:
        """Store the new keys and values [B, heads, Q, size]. Return all that are attended to, with width for Q."""
        if layer_idx not in self._stores:
            self._stores[layer_idx] = (self._allocate(key_states), self._allocate(value_states))
        keys, values = self._stores[layer_idx]
        keys.flatten(0, 1).index_copy_(0, self._targets, key_states.transpose(1, 2).flatten(0, 1))
        values.flatten(0, 1).index_copy_(0, self._targets, value_states.transpose(1, 2).flatten(0, 1))
        if self._view is None:
            self._updates += 1
            if self._updates == self._needed:
                raise Filled
            return key_states, value_states
        rows, width = self._view
        return keys[:rows, :width].transpose(1, 2), values[:rows, :width].transpose(1, 2)

    def copy_rows(self, sources: Tensor, targets: Tensor, width: int) -> None:
        """Copy the first `width` positions of rows `sources` to rows `targets` (int64 [k] each)."""
        for stores in self._stores.values():
            for store in stores:
                store[targets, :width] = store[sources, :width]

    def clear_rows(self, rows: Tensor) -> None:
        """Zero the rows that hold values that are not finite: a masked position has weight 0, but 0 x nan is nan."""
        for stores in self._stores.values():
            for store in stores:
                store[rows] = 0

    def get_seq_length(self, layer_idx: int = 0) -> int:
        return self._past

    def get_mask_sizes(self, query_length: int, layer_idx: int) -> tuple[int, int]:
        return self._past + query_length, 0

    def get_max_length(self, layer_idx: int | None = None) -> int:
        return self._length

    def _allocate(self, states: Tensor) -> Tensor:
        """Return zeros. On a CPU they take memory only where they are written to, which is far less if responses are
        short."""
        shape = (self._slots, self._length, states.shape[1], states.shape[3])
        if not states.is_cpu:
            return states.new_zeros(shape)
        pages = mmap.mmap(-1, math.prod(shape) * states.itemsize, access=mmap.ACCESS_COPY)
        return torch.frombuffer(pages, dtype=states.dtype).view(shape)
