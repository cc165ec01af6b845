"""Attention in a prefix tree, with the kernels of transformers and without a mask of the whole tree.

This is the way of CPUs, and of what `packed_attention.py` does not take.

sdpa and eager attention take a block of consecutive nodes at a time, whose keys are the block and the path that leads
to it. The backward pass computes each block again, so it keeps only queries, keys and values. Flex attention takes the
whole tree, and skips the blocks of keys that are on no path of a block of queries.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.autograd.function import once_differentiable
from torch.nn.attention.flex_attention import BlockMask

from gvm_stream.models.packed_attention import paths_of
from gvm_stream.models.prefix_tree import Int64, PrefixTree

Kernel = Callable[..., tuple[Tensor, Any]]
"""A function of transformers' `AttentionInterface`."""

BLOCK = {"cpu": 192, "cuda": 1024}
"""Least number of queries in a block. Each computes scores with the block's other branches, which the mask discards."""
FLEX_BLOCK = 128


class _Block(NamedTuple):
    queries: slice
    keys: Tensor


class TreeAttention:
    """A prefix tree on a device, and the attention of its nodes to their ancestors."""

    def __init__(self, tree: PrefixTree, device: torch.device | str) -> None:
        self._tree, self._device = tree, torch.device(device)
        self.positions, self._ends = self._tensor(tree.positions), self._tensor(tree.ends)
        self.paths = paths_of(tree, self._device)
        self._blocks: dict[int | None, list[_Block]] = {}
        self._masks: dict[tuple[int | None, torch.dtype | None], Tensor | BlockMask] = {}
        """Masks of the whole tree, for all layers with the same sliding window."""

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def __call__(
        self,
        name: str,
        kernel: Kernel,
        module: nn.Module,
        *states: Tensor,
        **options: Any,  # noqa: ANN401
    ) -> Tensor:
        """Return the output [1, M, heads, size] of the kernel of that name for queries, keys and values, each
        [1, heads, M, size]."""
        window, flex = options.get("sliding_window"), name == "flex_attention"
        if not flex and len(blocks := self._blocks_for(window)) > 1:
            attend = partial(self._attend, partial(kernel, module, **options), window)
            trained = [one for one in module.parameters(recurse=False) if one.requires_grad]  # such as attention sinks
            output: Tensor = _ByBlocks.apply(attend, blocks, *states, *trained)  # type: ignore[no-untyped-call]
            return output
        kind = window, None if flex else states[0].dtype
        if kind not in self._masks:
            self._masks[kind] = self.block_mask(window) if flex else self._mask(blocks[0], window, states[0].dtype)
        return kernel(module, *states, self._masks[kind], **options)[0]

    def block_mask(self, window: int | None) -> BlockMask:
        """Return the mask for flex attention."""
        size = len(self._tree)
        count = -(-size // FLEX_BLOCK)
        needed = np.eye(count, dtype=np.bool_)
        for number, row in enumerate(needed):
            row[self._keys(number * FLEX_BLOCK, FLEX_BLOCK, window) // FLEX_BLOCK] = True
        ends, positions = (nn.functional.pad(one, (0, -size % FLEX_BLOCK)) for one in (self._ends, self.positions))
        return BlockMask.from_kv_blocks(
            self._tensor(needed.sum(1)).int()[None, None],
            self._tensor(np.argsort(~needed, axis=1, kind="stable")).int()[None, None],
            BLOCK_SIZE=FLEX_BLOCK,
            mask_mod=lambda batch, head, query, key: attends(query, key, ends, positions, window),
            seq_lengths=(size, size),
        )

    def _blocks_for(self, window: int | None) -> list[_Block]:
        if window not in self._blocks:
            total = len(self._tree)
            size = -(-total // max(1, total // BLOCK.get(self._device.type, BLOCK["cuda"])))
            self._blocks[window] = [
                _Block(slice(first, min(first + size, total)), self._tensor(self._keys(first, size, window)))
                for first in range(0, total, size)
            ]
        return self._blocks[window]

    def _keys(self, first: int, size: int, window: int | None) -> Int64:
        nodes, positions = np.arange(first, min(first + size, len(self._tree))), self._tree.positions
        path = self._tree.ancestors(nodes)
        if window:  # the block's later branches begin further up the path
            path = path[positions[path] > positions[nodes].min() - window]
        return np.concatenate([path, nodes])

    def _mask(self, block: _Block, window: int | None, dtype: torch.dtype) -> Tensor:
        queries = block.keys[block.queries.start - block.queries.stop :, None]
        return additive_mask(attends(queries, block.keys, self._ends, self.positions, window), dtype)[None, None]

    def _attend(self, kernel: Kernel, window: int | None, block: _Block, *states: Tensor) -> Tensor:
        return kernel(*states, self._mask(block, window, states[0].dtype))[0]

    def _tensor(self, array: Int64) -> Tensor:
        return torch.from_numpy(array).to(self._device, non_blocking=True)


def attends(query: Tensor, key: Tensor, ends: Tensor, positions: Tensor, window: int | None = None) -> Tensor:
    """Return whether the nodes `query` attend to the nodes `key`, which are broadcast."""
    on_path = (key <= query) & (query < ends[key])
    return on_path & (positions[key] > positions[query] - window) if window else on_path


def additive_mask(visible: Tensor, dtype: torch.dtype) -> Tensor:
    """Return 0 where `visible`, and -inf elsewhere."""
    return torch.where(visible, 0.0, -torch.inf).to(dtype)


class _ByBlocks(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, attend: Callable[..., Tensor], blocks: list[_Block], *tensors: Tensor) -> Tensor:  # noqa: ANN401
        device = tensors[0].device.type
        ctx.save_for_backward(*tensors[:3])
        ctx.attend, ctx.blocks, ctx.trained = attend, blocks, tensors[3:]
        ctx.autocast = device, torch.get_autocast_dtype(device), torch.is_autocast_enabled(device)
        return torch.cat([attend(block, *_states_of(block, *tensors[:3])) for block in blocks], 1)

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, of_output: Tensor) -> tuple[Tensor | None, ...]:  # noqa: ANN401
        states = ctx.saved_tensors
        of_queries = torch.empty_like(states[0])
        sums = [torch.zeros_like(one, dtype=torch.float32) for one in (*states[1:], *ctx.trained)]
        for block in ctx.blocks:
            own = [one.detach().requires_grad_() for one in _states_of(block, *states)]
            with torch.enable_grad(), torch.autocast(*ctx.autocast):
                output = ctx.attend(block, *own)
            of_queries[:, :, block.queries], *found = torch.autograd.grad(
                output, [*own, *ctx.trained], of_output[:, block.queries], materialize_grads=True
            )
            for total, part in zip(sums[:2], found[:2], strict=True):
                total.transpose(1, 2)[0].index_add_(0, block.keys, part.transpose(1, 2)[0].float())
            for total, part in zip(sums[2:], found[2:], strict=True):
                total += part
        return None, None, of_queries, *sums


def _states_of(block: _Block, queries: Tensor, keys: Tensor, values: Tensor) -> list[Tensor]:
    gathered = (one.transpose(1, 2)[0, block.keys][None].transpose(1, 2) for one in (keys, values))
    return [queries[:, :, block.queries], *gathered]
