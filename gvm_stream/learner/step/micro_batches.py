"""Cuts the rows of a step into passes: the micro-batches that the ranks compute at the same time."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise

import numpy as np

from gvm_stream.learner.step.prefix_tree_costs import SortedRows, TreeCosts, TreeRows
from gvm_stream.models.packing import PASS, cheapest_bounds
from gvm_stream.sample import Sample

GPU_PASS = 4096
"""Fixed cost of a pass on GPUs, in tokens that take as long. It is calculated: starting the kernels of a small model
takes about 50 ms, and gathering and reducing the layers of a large one some tenths of a second."""


@dataclass(frozen=True)
class PassPlanner:
    """Plans the passes of a step. A pass takes as long as the tokens of its largest micro-batch, padding included, and
    `pass_cost` more."""

    max_tokens: int
    ranks: int = 1
    pass_cost: int = PASS
    trees: TreeCosts | None = None
    """Cost model of prefix trees. If given, micro-batches are prefix trees wherever that is faster."""

    @classmethod
    def on(cls, device: str, max_tokens: int, ranks: int, trees: TreeCosts | None = None) -> PassPlanner:
        return cls(max_tokens, ranks, PASS if device == "cpu" else GPU_PASS, trees)

    def plan(self, rows: Sequence[Sample]) -> list[list[list[Sample]]]:
        """Return the rows of each rank in each pass; a rank may have none. The longest come first, so that a lack of
        memory shows at once. A row of more than `max_tokens` is alone in its micro-batch."""
        return self._plan(rows)[0]

    def cost(self, rows: Sequence[Sample]) -> int:
        return self._plan(rows)[1]

    def shares(self, rows: Sequence[Sample]) -> bool:
        """Return whether these rows are computed as prefix trees."""
        return any(isinstance(batches[0], TreeRows) for batches in self.plan(rows))

    def _plan(self, rows: Sequence[Sample]) -> tuple[list[list[list[Sample]]], int]:
        padded = self._padded(rows)
        cost = sum(self.pass_cost + max(map(_tokens, batches)) for batches in padded)
        if not self.trees or len(rows) < 2:
            return padded, cost
        by_prefix = SortedRows(rows, self.trees, self.max_tokens)
        bounds = by_prefix.cheapest_bounds(self.pass_cost) if self.ranks == 1 else by_prefix.even_bounds(self.ranks)
        trees = sorted(
            ((by_prefix.cost(*part), by_prefix.tree(*part)) for part in pairwise(bounds)), key=lambda t: -t[0]
        )
        in_trees = sum(self.pass_cost + tokens for tokens, _ in trees[:: self.ranks])
        return (self._passes([tree for _, tree in trees]), in_trees) if in_trees < cost else (padded, cost)

    def _padded(self, rows: Sequence[Sample]) -> list[list[list[Sample]]]:
        longest_first = sorted(rows, key=lambda row: row.length, reverse=True)
        lengths = [row.length for row in longest_first]
        if self.ranks == 1:
            bounds = cheapest_bounds(np.array(lengths), self.max_tokens, self.pass_cost)
            return [[longest_first[first:stop]] for first, stop in pairwise(bounds)]
        batches = [longest_first[first:stop] for first, stop in pairwise(self._even_bounds(lengths))]
        return self._passes(sorted(batches, key=_tokens, reverse=True))

    def _passes(self, batches: list[list[Sample]]) -> list[list[list[Sample]]]:
        batches += [[]] * (-len(batches) % self.ranks)
        return [batches[first : first + self.ranks] for first in range(0, len(batches), self.ranks)]

    def _even_bounds(self, lengths: list[int]) -> list[int]:
        """Return bounds of micro-batches that are equally large. There are as few passes as the limit allows, or more
        while they save more padding than they cost."""
        best, least = [0], float("inf")
        passes = -(-(len(_filled(lengths, self.max_tokens)) - 1) // self.ranks)
        while passes:
            low, high = 0, self.max_tokens
            while high - low > 1:  # the lowest limit at which these passes are enough
                middle = (low + high) // 2
                enough = len(_filled(lengths, middle)) - 1 <= passes * self.ranks
                low, high = (low, middle) if enough else (middle, high)
            bounds = _filled(lengths, high)
            sizes = sorted((lengths[first] * (stop - first) for first, stop in pairwise(bounds)), reverse=True)
            cost = sum(self.pass_cost + size for size in sizes[:: self.ranks])
            if cost >= least:
                break
            best, least, passes = bounds, cost, passes + 1
        return best


def _filled(lengths: list[int], max_tokens: int) -> list[int]:
    """Return the bounds at which rows of descending lengths fill micro-batches to the limit."""
    bounds = [0]
    while bounds[-1] < len(lengths):
        bounds.append(min(len(lengths), bounds[-1] + max(1, max_tokens // lengths[bounds[-1]])))
    return bounds


def _tokens(batch: Sequence[Sample]) -> int:
    return len(batch) * batch[0].length if batch else 0
