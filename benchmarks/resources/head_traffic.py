"""Bytes that the learner's lm_head moves for each logit of a forward and backward pass, counted without a GPU.

Every operation of torch runs on tensors without values, and counts what it reads and writes; a matrix product reads
each factor once. The fused kernels run on one real row in Triton's interpreter, which counts their loads and stores.
Logits are tensors with a row of the vocabulary's length for each token; the rest is mostly the weight and its gradient.

    python -m benchmarks.resources.head_traffic --json [--size 0.5b] [--tokens 16384] [--dtype bfloat16] [--lora]
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any
from unittest.mock import patch

os.environ["TRITON_INTERPRET"] = "1"

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode, _disable_current_modes
from torch.utils._pytree import tree_leaves
from triton.runtime.interpreter import InterpreterBuilder

from benchmarks.common.report import finish, parser
from benchmarks.gpu.learner import SIZES
from gvm_stream.models import fused_logits, logprobs, switches

aten = torch.ops.aten
ALLOCATIONS = {aten.empty, aten.empty_like, aten.new_empty}
SPARSE = {aten.gather, aten.scatter_, aten.scatter_add_}
"""They touch their first argument only at the given places."""
PATHS = {"fused": set(), "plain": {switches.FUSED_LOGITS}, "autograd": {switches.CHUNKED_LOGPROBS}}
"""The switches that are turned off for each path."""


class Traffic(TorchDispatchMode):
    def __init__(self, vocabulary: int, hidden: int) -> None:
        super().__init__()
        self._vocabulary, self._hidden = vocabulary, hidden
        self.bytes: Counter[str] = Counter()

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:  # noqa: ANN401
        result = func(*args, **(kwargs or {}))
        if not (func.is_view or func.overloadpacket in ALLOCATIONS):
            touched = [args[1:], args[2]] if func.overloadpacket in SPARSE else [args, result]
            for tensor in tree_leaves(touched):
                if isinstance(tensor, Tensor):
                    are_logits = self._vocabulary in tensor.shape and self._hidden not in tensor.shape
                    self.bytes["logits" if are_logits else "rest"] += tensor.nbytes
        return result


class CountedKernel:
    """Takes the place of a kernel. It runs the first of its programs on zeros, and counts it for all of them."""

    def __init__(self, kernel: Any, traffic: Traffic) -> None:  # noqa: ANN401
        self._kernel, self._traffic = kernel, traffic

    def __getitem__(self, grid: tuple[int]) -> Callable[..., None]:
        def launch(*tensors: Tensor, **options: object) -> None:
            with (
                _disable_current_modes(),
                _watched("create_masked_load") as loads,
                _watched("create_masked_store") as stores,
            ):
                rows = [torch.zeros(tensor[:1].shape, dtype=tensor.dtype) for tensor in tensors]
                self._kernel[(1,)](*rows, **options)
            accesses = [(call.args[1], call.args[2]) for call in loads.call_args_list]
            accesses += [(call.args[1], call.args[3]) for call in stores.call_args_list]
            for pointers, mask in accesses:
                size = pointers.get_element_ty().primitive_bitwidth // 8
                self._traffic.bytes["logits"] += grid[0] * size * int(mask.data.sum())

        return launch


def _watched(method: str) -> Any:  # noqa: ANN401
    return patch.object(InterpreterBuilder, method, autospec=True, side_effect=getattr(InterpreterBuilder, method))


def bytes_per_logit(
    path: str, size: str, tokens: int, dtype: torch.dtype, *, lora: bool = False, temperature: float = 1.0
) -> dict[str, float]:
    vocabulary, width = SIZES[size][:2]
    hidden = torch.empty(tokens, width, dtype=dtype, device="meta", requires_grad=True)
    weight = torch.empty(vocabulary, width, dtype=dtype if lora else None, device="meta", requires_grad=not lora)
    targets = torch.empty(tokens, dtype=torch.int64, device="meta")
    traffic, autocast = Traffic(vocabulary, width), torch.autocast
    with ExitStack() as stack:
        for target, name, value in (
            (switches, "turned_off", PATHS[path]),
            (logprobs, "FUSED_DEVICES", ("meta",)),
            (fused_logits, "scores_kernel", CountedKernel(fused_logits.scores_kernel, traffic)),
            (fused_logits, "slopes_kernel", CountedKernel(fused_logits.slopes_kernel, traffic)),
            (torch, "is_autocast_enabled", lambda *_: False),  # the device has none
            (torch, "autocast", lambda _, **options: autocast("cpu", **options)),
        ):
            stack.enter_context(patch.object(target, name, value))
        with traffic:
            logprobs.token_logprobs(hidden, weight, targets, temperature)[0].sum().backward()
    found = {kind: traffic.bytes[kind] / (tokens * vocabulary) for kind in ("logits", "rest")}
    return {kind: round(value, 1) for kind, value in (found | {"all": sum(found.values())}).items()}


def main() -> None:
    arguments = parser(__doc__)
    arguments.add_argument("--size", choices=SIZES, default="0.5b", help="of Qwen2.5")
    arguments.add_argument("--tokens", type=int, default=16384, help="trained tokens of the pass")
    arguments.add_argument("--dtype", choices=["float32", "bfloat16", "float16"], default="bfloat16")
    arguments.add_argument("--temperature", type=float, default=1.0)
    arguments.add_argument("--lora", action="store_true", help="the weight is frozen")
    options = arguments.parse_args()
    dtype = getattr(torch, options.dtype)
    paths = {
        path: bytes_per_logit(
            path, options.size, options.tokens, dtype, lora=options.lora, temperature=options.temperature
        )
        for path in PATHS
    }
    finish({"benchmark": "head_traffic", "options": vars(options), "bytes_per_logit": paths}, as_json=options.json)


if __name__ == "__main__":
    main()
