"""Packs samples into micro-batches, which the model computes as padded rows or as a prefix tree."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from gvm_stream.models.prefix_tree import PrefixTree
from gvm_stream.models.tree_attention import TreeAttention
from gvm_stream.models.truncated_sampling import kept_ids
from gvm_stream.sample import Sample

PASS = 128
"""Fixed cost of a forward and backward pass, in tokens that take as long. On a CPU, 64 to 256 are equally good."""


@dataclass(frozen=True, eq=False)
class PackedTree:
    """The rows of a micro-batch as a prefix tree of M nodes."""

    nodes: Tensor
    """Node of each token of the rows, int64 [B, L], 0 in the padding."""
    sources: Tensor
    """Index of each node's token in the flattened rows, int64 [M]."""
    attention: TreeAttention
    paths: Sequence[npt.NDArray[np.int64]] = ()
    """The nodes of each row, in main memory."""


@dataclass(frozen=True, eq=False)
class MicroBatch:
    """A micro-batch of B rows of L tokens, padded on the right. T is the maximum number of loss tokens (those that are
    trained on) per row, and N the total number of loss tokens."""

    samples: tuple[Sample, ...]
    token_ids: Tensor
    """Token ids, int64 [B, L], 0 in the padding. A causal model needs no attention mask: no token sees the padding
    after it."""
    index: tuple[Tensor, Tensor, Tensor]
    """Indices of the loss tokens, int64 [N] each: row, column in tensors [B, T], and column in `token_ids`."""
    mask: Tensor
    """Mask of the loss tokens, bool [B, T], False in the padding."""
    logprobs: Tensor
    """Log-probs at sampling, float32 [B, T], 0 in the padding and NaN for demonstrations."""
    advantages: Tensor
    """Advantages, float32 [B, 1], or [B, T] if every token has its own."""
    loss_weights: Tensor
    """Weight of each row in the loss, float32 [B, 1]."""
    tree: PackedTree | None = None
    """Prefix tree that the model computes instead of the rows; None for padded rows. `at` reads layer outputs in either
    case."""

    @property
    def target_ids(self) -> Tensor:
        """Ids of the trained tokens, int64 [N]."""
        return self.token_ids[self.index[0], self.index[2]]

    def kept_ids(self) -> Tensor | None:
        """Return the tokens that the sampler kept (`truncated_sampling`). Only a pass holds them, as they are large."""
        return kept_ids(self.samples, self.mask.device)

    def at(self, outputs: Tensor, rows: Tensor, positions: Tensor) -> Tensor:
        """Gather a layer's outputs [n, d] at the given rows and positions, whether the model computed rows or a prefix
        tree."""
        places = self.tree.nodes[rows, positions] if self.tree else rows * self.token_ids.shape[1] + positions
        return outputs.flatten(0, -2).index_select(0, places)

    def padded(self, values: Tensor) -> Tensor:
        """Return a tensor [B, T, ...], 0 in the padding, from values [N, ...] of the trained tokens."""
        return values.new_zeros((*self.mask.shape, *values.shape[1:])).index_put(self.index[:2], values)

    def sampled(self, logprobs: Tensor) -> Tensor:
        """Return the log-probs at sampling [B, T], given those of the learner. Demonstrations have the learner's own,
        so that their ratio is 1."""
        return self.logprobs.where(~self.logprobs.isnan(), logprobs.detach())


def computed_tokens(micro_batches: Sequence[MicroBatch]) -> int:
    """Return the number of tokens in the forward passes, with padding."""
    return sum((batch.tree.sources if batch.tree else batch.token_ids).numel() for batch in micro_batches)


def padding_share(micro_batches: Sequence[MicroBatch]) -> float:
    """Return the share of padding in all tokens of the forward passes, in [0, 1)."""
    computed = computed_tokens(micro_batches)
    padded = [batch for batch in micro_batches if not batch.tree]
    padding = sum(batch.token_ids.shape[1] - sample.length for batch in padded for sample in batch.samples)
    return padding / computed if computed else 0.0


def shared_tokens(micro_batches: Sequence[MicroBatch]) -> int:
    """Return the number of tokens that prefix trees save in these micro-batches, not counting padding."""
    trees = [(batch.samples, len(batch.tree.sources)) for batch in micro_batches if batch.tree]
    return sum(sum(sample.length for sample in samples) - nodes for samples, nodes in trees)


def micro_batch(samples: Sequence[Sample], device: torch.device | str = "cpu", *, tree: bool = False) -> MicroBatch:
    """Return the samples as rows. With `tree`, they are computed as a prefix tree (`sharing.hook_attention`)."""
    lengths = np.array([sample.num_loss_tokens for sample in samples])
    mask = np.arange(lengths.max()) < lengths[:, None]
    token_ids = np.zeros((len(samples), max(sample.length for sample in samples)), np.int64)
    trained, logprobs = np.zeros(token_ids.shape, np.bool_), np.zeros(mask.shape, np.float32)
    by_token = any(isinstance(sample.advantage, np.ndarray) for sample in samples)
    advantages = np.zeros(mask.shape if by_token else (len(samples), 1), np.float32)
    for row, (sample, length) in enumerate(zip(samples, lengths.tolist(), strict=True)):
        response = slice(sample.prompt_ids.size, sample.length)
        token_ids[row, : response.start], token_ids[row, response] = sample.prompt_ids, sample.response_ids
        trained[row, response] = sample.loss_mask
        logprobs[row, :length] = sample.logprobs[sample.loss_mask]
        advantages[row, :length] = 0.0 if sample.advantage is None else sample.advantage
    rows, columns = mask.nonzero()

    def tensor(array: npt.NDArray[np.generic]) -> Tensor:
        return torch.from_numpy(array).to(device, non_blocking=True)

    return MicroBatch(
        samples=tuple(samples),
        token_ids=tensor(token_ids),
        index=(tensor(rows), tensor(columns), tensor(trained.nonzero()[1])),
        mask=tensor(mask),
        logprobs=tensor(logprobs),
        advantages=tensor(advantages),
        loss_weights=tensor(np.array([[sample.loss_weight] for sample in samples], np.float32)),
        tree=_packed_tree(samples, token_ids.shape[1], device) if tree else None,
    )


def _packed_tree(samples: Sequence[Sample], width: int, device: torch.device | str) -> PackedTree:
    tree = PrefixTree.of([sample.token_ids for sample in samples])
    nodes, sources = np.zeros((len(samples), width), np.int64), np.zeros(len(tree), np.int64)
    for row, path in enumerate(tree.paths):
        nodes[row, : len(path)], sources[path] = path, row * width + np.arange(len(path))
    tensors = (torch.from_numpy(array).to(device, non_blocking=True) for array in (nodes, sources))
    return PackedTree(next(tensors), next(tensors), TreeAttention(tree, device), tree.paths)


def cheapest_bounds(lengths: npt.NDArray[np.int64], max_tokens: int, pass_cost: int) -> list[int]:
    """Return the bounds at which to split rows of descending `lengths`, including both ends. They are found as the
    shortest path over all possible bounds."""
    cost = np.zeros(len(lengths) + 1, np.int64)
    before = [0] * len(cost)
    first = 0
    for stop in range(1, len(cost)):
        while first < stop - 1 and lengths[first] * (stop - first) > max_tokens:
            first += 1
        costs = cost[first:stop] + lengths[first:stop] * np.arange(stop - first, 0, -1)
        cheapest = int(costs.argmin())
        cost[stop] = costs[cheapest] + pass_cost
        before[stop] = first + cheapest
    bounds = [len(lengths)]
    while bounds[0]:
        bounds.insert(0, before[bounds[0]])
    return bounds
