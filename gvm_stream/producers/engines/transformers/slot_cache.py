"""A preallocated key-value cache with rows for shared prefixes, and a row (slot) for every request.

A token's address is its row times the length of a row, plus its column. The rows of the shared prefixes come first.
Columns behind the tokens of a slot hold values of earlier requests, which the attention mask hides.
"""

from __future__ import annotations

import math
import mmap
from functools import lru_cache, partial

import torch
from torch import Tensor
from transformers import Cache


class Filled(Exception):
    """Ends a prefill at the keys and values of the last layer, since nothing that comes after them is used."""


class SlotCache(Cache):
    """A cache with `shared` + `slots` rows of `length` tokens in every layer, for models that use the standard cache
    interface. Before each forward pass the caller says where the new keys and values go, with `expect_prefill` or
    `expect_decode`."""

    def __init__(self, slots: int, length: int, shared: int = 0) -> None:
        super().__init__(layers=[])
        self._slots, self._length, self._shared = slots, length, shared
        self._stores: dict[int, tuple[Tensor, Tensor]] = {}
        """Layer -> (keys, values), each [rows, heads, length, head size]."""
        self._sources = torch.empty(0, dtype=torch.int64)
        self._targets = self._index(self._sources)
        self._recent_places = lru_cache(4)(partial(_places, length))
        """All layers ask for those of the same tensors."""
        self._view: tuple[int, int] | None = None
        self._past = 0
        self._updates = 0
        """Number of calls of `update` in the running pass."""
        self._needed: int | None = None
        """Number of calls of `update` in a whole pass, as counted in the first pass."""
        self.layer = 0
        """The layer that was updated last."""

    def expect_prefill(self, targets: Tensor, past: Tensor) -> None:
        """Prepare for a pass over one sequence of tokens with the addresses `targets`, which attend to those at `past`
        and to each other. Every such pass but the first ends with `Filled`."""
        self._needed, self._updates = self._needed or self._updates or None, 0
        self._targets, self._sources = self._index(targets), past
        self._view, self._past = None, len(past)

    def expect_decode(self, columns: Tensor, width: int) -> None:
        """Prepare for a pass that computes one token for `columns` (int64 [n]) of the slots 0 .. n - 1 and attends to
        their first `width` columns."""
        rows = torch.arange(self._shared, self._shared + len(columns), device=columns.device)
        self._targets = rows, slice(None), columns
        self._view, self._past = (len(columns), width), width - 1

    def update(
        self, key_states: Tensor, value_states: Tensor, layer_idx: int, *args: object, **kwargs: object
    ) -> tuple[Tensor, Tensor]:
        """Store the new keys and values [B, heads, Q, size]. Return all that are attended to, with width for Q."""
        if layer_idx not in self._stores:
            self._stores[layer_idx] = (self._allocate(key_states), self._allocate(value_states))
        self.layer, (keys, values) = layer_idx, self._stores[layer_idx]
        keys[self._targets] = key_states.transpose(1, 2).flatten(0, 1)
        values[self._targets] = value_states.transpose(1, 2).flatten(0, 1)
        if self._view:
            rows, width = slice(self._shared, self._shared + self._view[0]), self._view[1]
            return keys[rows, :, :width], values[rows, :, :width]
        self._updates += 1
        if self._updates == self._needed:
            raise Filled
        if not self._past:
            return key_states, value_states
        past_keys, past_values = (one[None] for one in self.read(self._sources))
        return torch.cat([past_keys, key_states], 2), torch.cat([past_values, value_states], 2)

    def read(self, addresses: Tensor) -> tuple[Tensor, Tensor]:
        """Return the keys and values [heads, n, size] at n addresses in the layer that was updated last."""
        keys, values = (
            self._gather(store, addresses).view(store.shape[1], len(addresses), store.shape[3])
            for store in self._stores[self.layer]
        )
        return keys, values

    def copy(self, sources: Tensor, targets: Tensor) -> None:
        """Copy the tokens at some addresses to others."""
        for stores in self._stores.values():
            for store in stores:
                store.flatten(0, 2).index_copy_(0, self._places(store, targets), self._gather(store, sources))

    def copy_rows(self, sources: Tensor, targets: Tensor, width: int) -> None:
        """Copy the first `width` columns of the slots `sources` to the slots `targets` (int64 [k] each)."""
        sources, targets = sources + self._shared, targets + self._shared
        for stores in self._stores.values():
            for store in stores:
                part = store[:, :, :width]
                part.index_copy_(0, targets, part.index_select(0, sources))

    def clear_rows(self, rows: Tensor) -> None:
        """Zero the slots that hold values that are not finite: a masked column has weight 0, but 0 x nan is nan."""
        for stores in self._stores.values():
            for store in stores:
                store[rows + self._shared] = 0

    def get_seq_length(self, layer_idx: int = 0) -> int:
        return self._past

    def get_mask_sizes(self, query_length: int, layer_idx: int) -> tuple[int, int]:
        return self._past + query_length, 0

    def get_max_length(self, layer_idx: int | None = None) -> int:
        return self._length

    def _index(self, addresses: Tensor) -> tuple[Tensor, slice, Tensor]:
        return addresses // self._length, slice(None), addresses % self._length

    def _places(self, store: Tensor, addresses: Tensor) -> Tensor:
        return self._recent_places(store.shape[1], addresses)

    def _gather(self, store: Tensor, addresses: Tensor) -> Tensor:
        """Return [heads x n, size]. Whole vectors are copied, which is several times as fast as indexing is."""
        return store.flatten(0, 2).index_select(0, self._places(store, addresses))

    def _allocate(self, states: Tensor) -> Tensor:
        """Return zeros. On a CPU they take memory only where they are written to, which is far less if responses are
        short."""
        shape = (self._shared + self._slots, states.shape[1], self._length, states.shape[3])
        if not states.is_cpu:
            return states.new_zeros(shape)
        pages = mmap.mmap(-1, math.prod(shape) * states.itemsize, access=mmap.ACCESS_COPY)
        return torch.frombuffer(pages, dtype=states.dtype).view(shape)


def _places(length: int, heads: int, addresses: Tensor) -> Tensor:
    """Return the numbers of the vectors of n addresses in a store, [heads x n]."""
    rows = addresses // length * heads + torch.arange(heads, device=addresses.device)[:, None]
    return (rows * length + addresses % length).flatten()
