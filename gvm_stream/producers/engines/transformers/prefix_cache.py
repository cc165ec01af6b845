"""Decides where in a `SlotCache` the tokens of new requests go, and which of them have to be computed.

A prefix that many running requests have is held once, and stays for later ones until its room is needed. Other tokens
are held in the slot of every request that has them, since all requests compute scores with all shared tokens. Either
way, a token that the cache has for the current weights is not computed again. The tokens of a request that has ended
can be kept in the room that shared prefixes leave, for the next round of its group.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from gvm_stream.models.prefix_tree import Int64, PrefixTree
from gvm_stream.producers.engines.base import Int32
from gvm_stream.stream.sizing.memory_needs import SHARERS

MIN_SHARED = 16
"""Minimum length in tokens at which sharing a prefix is worth a second attention call."""
MAX_PREFIXES = 256
_NOWHERE = np.iinfo(np.int64).max
_NONE = np.zeros(0, np.int64)


@dataclass(eq=False)
class Cached:
    """The first tokens of a request, or a prefix by itself."""

    tokens: Int32
    shared: Int64
    """Addresses of the shared tokens. The others follow each other from the beginning of the request's slot."""
    finite: bool = True


class Prefill(NamedTuple):
    tree: PrefixTree
    addresses: Int64
    """Address of each node of the tree, now or once it has been computed, [M]."""
    missing: Int64
    """The nodes to compute, ascending."""
    copies: tuple[Int64, Int64]
    """Addresses from which and to which tokens are copied afterwards."""


class PrefixCache:
    def __init__(self, length: int, shared_rows: int) -> None:
        self._length, self._capacity = length, shared_rows * length
        self._prefixes: list[Cached] = []
        self._used_at, self._clock = np.zeros(self._capacity, np.int64), 0
        self._kept = np.zeros(self._capacity + 1, np.bool_)
        """True for the addresses that `keep` has filled, which are copied to slots instead of being attended to. The
        last entry stands for all addresses beyond the shared ones."""
        self._kept[-1] = True
        self.slots: dict[int, Cached] = {}

    def forget(self) -> None:
        """Share nothing that has been computed so far with later requests. The running ones keep it."""
        self._prefixes = []
        for cached in self.slots.values():
            cached.tokens = cached.tokens[:0]

    def place(self, new: dict[int, Int32]) -> Prefill:
        """Take the tokens of new requests, by their slots."""
        beginnings = {tokens[:MIN_SHARED].tobytes() for tokens in new.values()}
        related = {slot: one for slot, one in self.slots.items() if one.tokens[:MIN_SHARED].tobytes() in beginnings}
        known = [(one.tokens, self._addresses(slot, one)) for slot, one in related.items() if len(one.tokens)]
        running = len(new) + len(known)
        known += [(one.tokens, one.shared) for one in self._prefixes if one.tokens[:MIN_SHARED].tobytes() in beginnings]
        tree = PrefixTree.of([*new.values(), *(tokens for tokens, _ in known)])
        paths, found = tree.paths[: len(new)], np.full(len(tree), _NOWHERE)
        for path, (_, addresses) in zip(tree.paths[len(new) :], known, strict=True):
            found[path] = np.minimum(found[path], addresses)  # shared ones are the lowest
        sharers = np.bincount(np.concatenate(tree.paths[:running]), minlength=len(tree))
        shared = self._share(tree, paths, found, SHARERS * sharers >= len(self.slots) + len(new))
        for (slot, tokens), path in zip(new.items(), paths, strict=True):
            self.slots[slot] = Cached(tokens, (held := shared[path])[held < self._capacity])
        self._remember(self.slots[slot] for slot in new)
        nodes, targets = np.concatenate(paths), np.concatenate([self._addresses(one, self.slots[one]) for one in new])
        missing, addresses = np.unique(nodes[found[nodes] == _NOWHERE]), found.copy()
        addresses[nodes] = np.where(found[nodes] == _NOWHERE, targets, found[nodes])
        targets, first = np.unique(targets, return_index=True)
        sources = addresses[nodes[first]]
        return Prefill(tree, addresses, missing, (sources[sources != targets], targets[sources != targets]))

    def extend(self, slot: int, tokens: Int32) -> None:
        """Note tokens that a slot has computed, unless it is forgotten."""
        if 0 < len(self.slots[slot].tokens) < len(tokens):
            self.slots[slot].tokens = tokens.copy()

    def keep(self, lengths: dict[int, int], gone: Sequence[int]) -> tuple[Int64, Int64]:
        """Keep the first tokens of some of the slots that are `gone`, each once and as far as there is room. Return the
        addresses from which and to which tokens must be copied."""
        new = {slot: self.slots[slot].tokens[:length] for slot, length in lengths.items() if self.slots[slot].finite}
        new = {slot: tokens for slot, tokens in new.items() if len(tokens) >= MIN_SHARED}
        if not (self._capacity and new):
            return _NONE, _NONE
        tree = PrefixTree.of([*new.values(), *(one.tokens for one in self._prefixes)])
        paths, found = tree.paths[: len(new)], np.full(len(tree), _NOWHERE)
        addresses = [self._addresses(slot, self.slots[slot]) for slot in new] + [one.shared for one in self._prefixes]
        for path, held in zip(tree.paths, addresses, strict=True):
            found[path] = np.minimum(found[path], held[: len(path)])
        nodes = np.unique(np.concatenate(paths))
        own = found[nodes] >= self._capacity
        targets = self._free(found[nodes[~own]])[: own.sum()]
        nodes = nodes[own][np.argsort(tree.positions[nodes[own]], kind="stable")][: len(targets)]
        sources, found[nodes] = found[nodes], targets
        self._take(targets, kept=True)
        self._remember(
            Cached(tokens, found[path][found[path] < self._capacity])
            for tokens, path in zip(new.values(), paths, strict=True)
        )
        return sources, targets

    def place_alone(self, slot: int, tokens: Int32) -> Prefill:
        """Take the tokens of a request that shares nothing."""
        addresses = self._addresses(slot, Cached(tokens, _NONE))
        self.slots[slot] = Cached(tokens[:0], _NONE)
        return Prefill(PrefixTree.of([tokens]), addresses, np.arange(len(tokens)), (_NONE, _NONE))

    def shared_tokens(self) -> tuple[Int64, np.typing.NDArray[np.bool_]]:
        """Return the S addresses that the n running requests share, and which request has which, [n, S]."""
        has = np.zeros((len(self.slots), self._capacity), np.bool_)
        used = np.zeros(self._capacity, np.bool_)
        for slot, cached in self.slots.items():
            if len(cached.shared):
                has[slot, cached.shared] = used[cached.shared] = True
        return np.flatnonzero(used), has[:, used]

    def _addresses(self, slot: int, cached: Cached) -> Int64:
        first = self._capacity + slot * self._length
        return np.concatenate([cached.shared, np.arange(first, first + len(cached.tokens) - len(cached.shared))])

    def _share(
        self, tree: PrefixTree, paths: Sequence[Int64], found: Int64, common: np.typing.NDArray[np.bool_]
    ) -> Int64:
        """Return the shared address of each node that is to have one. The least recently used are given away."""
        common, wanted = common | ~self._kept[np.minimum(found, self._capacity)], np.zeros(len(tree), np.bool_)
        for path in paths:
            if len(path) >= MIN_SHARED and (prefix := np.logical_and.accumulate(common[path]))[MIN_SHARED - 1]:
                wanted[path] = prefix
        shared = np.where(wanted & (found < self._capacity), found, _NOWHERE)
        needed = found[np.concatenate(paths)] if wanted.any() else _NONE
        self._kept[shared[shared < self._capacity]] = False
        self._clock += 1
        self._used_at[needed[needed < self._capacity]] = self._clock
        if (unplaced := np.flatnonzero(wanted & (shared == _NOWHERE))).size:
            free = self._free(needed[needed < self._capacity])
            nodes = unplaced[np.argsort(tree.positions[unplaced], kind="stable")][: len(free)]
            shared[nodes] = free[: len(nodes)]
            self._take(shared[nodes], kept=False)
        return shared

    def _free(self, needed: Int64 = _NONE) -> Int64:
        """Return the shared addresses that are neither `needed` nor in use, the least recently used first."""
        self._clock += 1
        for addresses in (needed, *(cached.shared for cached in self.slots.values())):
            self._used_at[addresses] = self._clock
        return np.argsort(self._used_at, kind="stable")[: np.count_nonzero(self._used_at < self._clock)]

    def _take(self, addresses: Int64, *, kept: bool) -> None:
        """Give addresses to other tokens, and cut the prefixes that had them."""
        self._used_at[addresses], self._kept[addresses] = self._clock, kept
        gone = np.zeros(self._capacity, np.bool_)
        gone[addresses] = True
        lengths = [int(np.append(gone[one.shared], True).argmax()) for one in self._prefixes]
        cut = zip(self._prefixes, lengths, strict=True)
        self._prefixes = [Cached(one.tokens[:length], one.shared[:length]) for one, length in cut if length]

    def _remember(self, requests: Iterable[Cached]) -> None:
        """Keep the shared prefixes of these requests, each once, as the newest."""
        by_end: dict[int, Cached] = {}
        for one in (*self._prefixes, *requests):
            if length := len(one.shared):
                by_end.pop(int(one.shared[-1]), None)
                by_end[int(one.shared[-1])] = Cached(one.tokens[:length], one.shared)
        self._prefixes = list(by_end.values())[-MAX_PREFIXES:]
