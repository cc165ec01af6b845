"""Forward passes in exact float32, for a model that trains in 16 bits or TF32.

A checkpoint's weights are bfloat16 values, so each of these formats rounds most of a small update away again.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor
from transformers import PreTrainedModel

from gvm_stream.learner.distributed.ranks import Ranks
from gvm_stream.learner.distributed.sharding import gathered
from gvm_stream.models.loading import compute_device, decoder_layers
from gvm_stream.models.stochastic_rounding import DROPPED_BITS

Arguments = tuple[tuple[object, ...], dict[str, Any]]


@contextmanager
def full_precision(model: PreTrainedModel, ranks: Ranks) -> Iterator[None]:
    """Return a context for one forward pass without gradients, on all ranks.

    Each decoder layer, and each module outside them, has float32 weights during its own forward pass, so there is never
    a copy of them all. The lm_head keeps them to the end, because its logits are computed after the pass."""
    if isinstance(model, FSDPModule):
        model.reshard()
    layers, head = set(decoder_layers(model)), model.get_output_embeddings()
    inner = {module for layer in layers for module in layer.modules()} - layers
    with ExitStack() as stack:
        if compute_device(model).type == "cuda":
            stack.callback(torch.set_float32_matmul_precision, torch.get_float32_matmul_precision())
            torch.set_float32_matmul_precision("highest")
        for module in model.modules():
            if module not in inner:
                weights = _Float32Weights(module, ranks, recurse=module in layers)
                stack.callback(weights.restore)
                stack.enter_context(module.register_forward_pre_hook(weights.note, prepend=True, with_kwargs=True))
                stack.enter_context(module.register_forward_pre_hook(weights.convert, with_kwargs=True))
                if module not in head.modules():
                    stack.enter_context(module.register_forward_hook(weights.restore, prepend=True))
        yield


class _Float32Weights:
    """Hooks that exchange a module's 16-bit weights for float32 ones. Under FSDP, which casts weights and inputs
    between `note` and `convert`, these are the master weights."""

    def __init__(self, module: nn.Module, ranks: Ranks, *, recurse: bool) -> None:
        self._module, self._ranks = module, ranks
        self._masters = dict(module.named_parameters(recurse=recurse))
        self._rounded: list[tuple[nn.Parameter, Tensor]] = []
        self._inputs: list[Arguments] = []

    def note(self, module: nn.Module, args: tuple[object, ...], kwargs: dict[str, Any]) -> None:
        if isinstance(module, FSDPModule):
            self._inputs.append((args, kwargs))

    def convert(self, *_: object) -> Arguments | None:
        for name, master in self._masters.items():
            if (parameter := self._module.get_parameter(name)).dtype in DROPPED_BITS:
                self._rounded.append((parameter, parameter.data))
                if isinstance(master, DTensor) and master.dtype == torch.float32:
                    parameter.data = gathered(master, parameter.device, self._ranks)
                else:
                    parameter.data = parameter.data.float()
        return self._inputs.pop() if self._inputs else None

    def restore(self, *_: object) -> None:
        while self._rounded:
            parameter, data = self._rounded.pop()
            parameter.data = data
