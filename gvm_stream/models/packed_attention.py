"""Attention in a prefix tree by one call of flash attention for sequences of varying length.

In depth-first order, the nodes up to each leaf continue one path. They are the queries of a sequence whose keys are
that whole path, and flash attention aligns its causal mask with the last key. Keys and values are gathered again for
the backward pass, so a shared prefix is kept once. The compiler sees one operator, and compiles a layer as a whole.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from gvm_stream.common.gpu_info import BFLOAT16
from gvm_stream.dependencies.private_names import flash_attention
from gvm_stream.models import switches
from gvm_stream.models.prefix_tree import PrefixTree

DEVICES = ("cuda",)
MAX_HEAD_SIZE = 256
MAX_KEYS = 1 << 17
"""Number of gathered keys that is always allowed. Beyond it, a tree may have twice as many as it has nodes."""


class Paths(NamedTuple):
    """The paths from the root of a tree to its S leaves."""

    nodes: Tensor
    """The nodes of all paths, int64."""
    query_bounds: Tensor
    """Bounds of the nodes that are new in each path, int32 [S + 1]."""
    key_bounds: Tensor
    """Bounds of each path in `nodes`, int32 [S + 1]."""
    longest: Tensor
    """Greatest number of queries and of keys in a path, [2]. It is in main memory, and a tensor so that the compiler
    does not specialise on it."""


def is_available(device: torch.device) -> bool:
    if device.type not in DEVICES or switches.PACKED_ATTENTION in switches.turned_off:
        return False
    return device.type != "cuda" or torch.cuda.get_device_capability(device)[0] >= BFLOAT16


def takes(dtype: torch.dtype, head_size: int) -> bool:
    return dtype != torch.float32 and head_size <= MAX_HEAD_SIZE and not head_size % 8


def paths_of(tree: PrefixTree, device: torch.device) -> Paths | None:
    """Return None if the device lacks the kernel, or if the gathered keys would take too much memory."""
    if not is_available(device):
        return None
    to_node = {int(path[-1]): path for path in tree.paths}
    leaves = np.flatnonzero(tree.ends == np.arange(1, len(tree) + 1))
    paths = [to_node[leaf] for leaf in leaves.tolist()]
    queries, keys = np.append(0, leaves + 1), np.cumsum([0, *map(len, paths)])
    if keys[-1] > max(MAX_KEYS, 2 * len(tree)):
        return None
    arrays = np.concatenate(paths), queries.astype(np.int32), keys.astype(np.int32)
    nodes, query_bounds, key_bounds = (torch.from_numpy(one).to(device, non_blocking=True) for one in arrays)
    return Paths(nodes, query_bounds, key_bounds, torch.tensor([np.diff(queries).max(), np.diff(keys).max()]))


def packed_attention(
    paths: Paths, query: Tensor, key: Tensor, value: Tensor, scale: float | None, window: int | None
) -> Tensor:
    """Return the output [1, M, heads, size] for queries, keys and values, each [1, heads, M, size]."""
    states = (one.squeeze(0).transpose(0, 1).to(value.dtype).contiguous() for one in (query, key, value))
    output: Tensor = _forward(*states, *paths, scale or query.shape[-1] ** -0.5, window or 0)[0]
    return output[None]


@torch.library.custom_op("gvm_stream::packed_attention", mutates_args=())
def _forward(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    nodes: Tensor,
    query_bounds: Tensor,
    key_bounds: Tensor,
    longest: Tensor,
    scale: float,
    window: int,
) -> tuple[Tensor, Tensor]:
    """Return the output [M, heads, size] and the logarithm of the softmax's denominator [heads, M]."""
    states = query, key.index_select(0, nodes), value.index_select(0, nodes)
    output, log_sums, *_ = flash_attention("forward")(
        *states, query_bounds, key_bounds, *longest.tolist(), return_debug_mask=False, **_options(scale, window)
    )
    return output, log_sums


@torch.library.custom_op("gvm_stream::packed_attention_backward", mutates_args=())
def _backward(
    of_output: Tensor,
    output: Tensor,
    log_sums: Tensor,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    nodes: Tensor,
    query_bounds: Tensor,
    key_bounds: Tensor,
    longest: Tensor,
    scale: float,
    window: int,
) -> tuple[Tensor, Tensor, Tensor]:
    states = query, key.index_select(0, nodes), value.index_select(0, nodes)
    of_queries, *gathered = flash_attention("backward")(
        of_output.contiguous(),
        *states,
        output,
        log_sums,
        query_bounds,
        key_bounds,
        *longest.tolist(),
        rng_state=query.new_empty(2, dtype=torch.uint64),  # only dropout reads these two
        unused=query.new_empty(0),
        **_options(scale, window),
    )
    of_keys, of_values = (
        own.new_zeros(own.shape, dtype=torch.float32).index_add_(0, nodes, found.float()).to(own.dtype)
        for own, found in zip((key, value), gathered, strict=True)
    )
    return of_queries, of_keys, of_values


def _options(scale: float, window: int) -> dict[str, Any]:
    limits = {"window_size_left": window - 1, "window_size_right": 0} if window else {}
    return {"dropout_p": 0.0, "is_causal": True, "scale": scale, **limits}


@_forward.register_fake
def _forward_shapes(query: Tensor, *_: object) -> tuple[Tensor, Tensor]:
    return torch.empty_like(query), query.new_empty((query.shape[1], query.shape[0]), dtype=torch.float32)


@_backward.register_fake
def _backward_shapes(*arguments: Tensor) -> tuple[Tensor, ...]:
    return tuple(map(torch.empty_like, arguments[3:6]))


def _keep(ctx: Any, inputs: tuple[Any, ...], output: tuple[Tensor, Tensor]) -> None:  # noqa: ANN401
    ctx.save_for_backward(*output, *inputs[:-2])
    ctx.scale, ctx.window = inputs[-2:]


def _gradients(ctx: Any, of_output: Tensor, _: Tensor) -> tuple[Tensor | None, ...]:  # noqa: ANN401
    return *_backward(of_output, *ctx.saved_tensors, ctx.scale, ctx.window), *[None] * 6


_forward.register_autograd(_gradients, setup_context=_keep)
