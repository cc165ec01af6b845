"""The prefix tree (trie) of token sequences: a node for every distinct prefix, so for every token to compute."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise

import numpy as np
import numpy.typing as npt

from gvm_stream.sample import Int32

Int64 = npt.NDArray[np.int64]


@dataclass(frozen=True, eq=False)
class PrefixTree:
    """M nodes in depth-first order. Node i attends to node j if j <= i < ends[j]."""

    token_ids: Int64
    """Token id of each node, [M]."""
    positions: Int64
    """Depth of each node, which is its position in its sequences, [M]."""
    ends: Int64
    """First node after each node's subtree, [M]."""
    paths: list[Int64]
    """The nodes of each sequence."""

    @classmethod
    def of(cls, sequences: Sequence[Int32]) -> PrefixTree:
        order, shared = sorted_by_prefix(sequences)
        size = sum(map(len, sequences)) - sum(shared)
        token_ids, positions, ends = np.full((3, size), size, np.int64)
        path, count = positions[:0], 0
        paths = [path] * len(sequences)
        for number, common in zip(order, shared, strict=True):
            ends[path[common:]] = count
            new = slice(count, count := count + len(sequences[number]) - common)
            token_ids[new], positions[new] = sequences[number][common:], np.arange(common, len(sequences[number]))
            paths[number] = path = np.concatenate([path[:common], np.arange(new.start, new.stop)])
        return cls(token_ids, positions, ends, paths)

    def __len__(self) -> int:
        return len(self.token_ids)

    def ancestors(self, nodes: Int64) -> Int64:
        """Return the other nodes to which any of `nodes` attends. Both are ascending."""
        candidates = np.flatnonzero(self.ends[: nodes[-1]] > nodes[0])
        following = nodes[np.searchsorted(nodes, candidates)]
        return candidates[(candidates < following) & (following < self.ends[candidates])]


def sorted_by_prefix(sequences: Sequence[Int32]) -> tuple[list[int], list[int]]:
    """Return an order in which all sequences with a common prefix are neighbours, and in that order the number of
    tokens that each shares with the one before it."""
    keys = [sequence.astype(np.int32, copy=False).tobytes() for sequence in sequences]
    order = sorted(range(len(keys)), key=keys.__getitem__)
    return order, [0, *(_common_length(sequences[a], sequences[b]) for a, b in pairwise(order))][: len(order)]


def _common_length(one: Int32, other: Int32) -> int:
    length = min(len(one), len(other))
    differs = (one[:length] != other[:length]).tobytes().find(1)
    return length if differs < 0 else differs
