"""Whether the learner may compute prefix trees, what they cost, and where to cut one that is too large for a pass."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from transformers import PreTrainedModel

from gvm_stream.methods import Methods
from gvm_stream.models.prefix_sharing import kernel_of, sharing_problem
from gvm_stream.models.prefix_tree import sorted_by_prefix
from gvm_stream.models.tree_attention import BLOCK, FLEX_BLOCK
from gvm_stream.sample import Sample

MAX_SHARING = 64
"""Largest size of a tree's padded rows, which the losses get, in multiples of the tokens of a pass."""
FULL_SPEED = 16
"""Size of a pass, in multiples of its fixed cost, beyond which it only takes more memory."""


class TreeRows(list[Sample]):
    """The rows of a micro-batch that is computed as a prefix tree."""


def why_rows(models: Sequence[PreTrainedModel], methods: Methods, kernel: str = "auto") -> str:
    """Return why a learner with these models and methods computes padded rows only, or an empty string."""
    if not methods.config.learner.prefix_trees:
        return "learner.prefix_trees is false"
    for method in methods.learner:
        if method.keeps_rows():
            return f"{type(method).__name__} may read the layers as rows, and does not say needs_rows = False"
    return next(filter(None, (sharing_problem(model, kernel) for model in models)), "")


@dataclass(frozen=True)
class TreeCosts:
    """Cost model of attention, in which a token of a prefix tree differs from a token of a padded row."""

    keys: float
    """Number of keys with which a token's attention in a row takes as long as all the rest of it."""
    slowdown: float
    """Attention time per key in a tree, divided by that in a row."""
    block: int
    """Number of keys that a token of a tree has beside its path."""

    @classmethod
    def of(cls, model: PreTrainedModel, device: str, *, packed: bool = False) -> TreeCosts:
        """Return the costs for a model and device. Those for a CPU are estimated from timings of sdpa. Unless attention
        is `packed`, a GPU needs a mask, which rules out flash attention."""
        keys = 3 * model.config.get_text_config().hidden_size
        if packed:
            return cls(keys, 1.0, 0)
        if kernel_of(model) == "flex_attention":
            return cls(keys, 1.2, FLEX_BLOCK)
        return cls(keys, 1.5, BLOCK["cpu"]) if device == "cpu" else cls(keys, 3.0, BLOCK["cuda"])


class SortedRows:
    """Rows in the order of their prefix tree. Any rows from `first` to `stop` are a tree of their own."""

    def __init__(self, rows: Sequence[Sample], costs: TreeCosts, max_tokens: int) -> None:
        order, shared = sorted_by_prefix([row.token_ids for row in rows])
        self._rows, self._costs, self._max_tokens = [rows[number] for number in order], costs, max_tokens
        self._shared, self._lengths = np.array(shared), np.array([row.length for row in self._rows])
        self._nodes = np.concatenate([[0], np.cumsum(self._lengths - self._shared)])
        self._trained = np.cumsum([0, *(row.num_loss_tokens for row in self._rows)])

    def tree(self, first: int, stop: int) -> list[Sample]:
        return TreeRows(self._rows[first:stop]) if stop - first > 1 else self._rows[first:stop]

    def cost(self, first: int, stop: int) -> int:
        """Return the cost of a tree, in tokens of padded rows that take as long."""
        lengths, shared, costs = self._lengths[first:stop], self._shared[first + 1 : stop], self._costs
        if len(lengths) == 1:
            return int(lengths[0])
        nodes, squares = lengths.sum() - shared.sum(), lengths @ lengths
        keys = (squares - shared @ shared) / 2 + nodes * min(costs.block, nodes) / 2
        return int((nodes + costs.slowdown * keys / costs.keys) / (1 + squares / 2 / lengths.sum() / costs.keys))

    def cheapest_bounds(self, pass_cost: int) -> list[int]:
        """Return the bounds of the trees that repeat the fewest tokens, with `pass_cost` for each. The square of their
        size keeps apart what shares little."""
        count = len(self._rows)
        if self._nodes[-1] <= FULL_SPEED * pass_cost and self._stop(0, self._max_tokens) == count:
            return [0, count]
        cost, after = np.zeros(count + 1), [count] * count
        for first in reversed(range(count)):
            stops = slice(first + 1, self._stop(first, self._max_tokens) + 1)
            sizes = self._nodes[stops] - self._nodes[first] + self._shared[first]
            costs = cost[stops] + sizes + (sizes / FULL_SPEED) ** 2 / pass_cost
            cost[first], after[first] = costs.min() + pass_cost, stops.start + int(costs.argmin())
        bounds = [0]
        while bounds[-1] < count:
            bounds.append(after[bounds[-1]])
        return bounds

    def even_bounds(self, ranks: int) -> list[int]:
        """Return the bounds of the smallest trees with which the ranks need no more passes than with full ones."""
        trees = -(-(len(self._filled(self._max_tokens)) - 1) // ranks) * ranks
        low, high = 0, self._max_tokens
        while high - low > 1:
            middle = (low + high) // 2
            low, high = (low, middle) if len(self._filled(middle)) - 1 <= trees else (middle, high)
        return self._filled(high)

    def _filled(self, tokens: int) -> list[int]:
        bounds = [0]
        while bounds[-1] < len(self._rows):
            bounds.append(self._stop(bounds[-1], tokens))
        return bounds

    def _stop(self, first: int, tokens: int) -> int:
        """Return the end of the largest tree from `first` with at most so many nodes. Equal responses share their
        nodes, but not their logits, so the trained tokens are limited too."""
        by_nodes = np.searchsorted(self._nodes, self._nodes[first] - self._shared[first] + tokens, "right")
        by_trained = np.searchsorted(self._trained, self._trained[first] + self._max_tokens, "right")
        widths = np.maximum.accumulate(self._lengths[first : min(by_nodes, by_trained) - 1])
        fitting = np.count_nonzero(widths * np.arange(1, len(widths) + 1) <= MAX_SHARING * self._max_tokens)
        return first + max(1, int(fitting))
