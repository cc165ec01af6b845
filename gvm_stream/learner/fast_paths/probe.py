"""Compares the learner's way of computing log-probs and their gradient with plain transformers, on the real device.

The model is a random one with the real attention heads and one layer of each kind. So the comparison takes about as
long for a large model as for a small one, needs no other rank, and leaves the real model untouched. The plain way is
eager attention in float32, a row at a time, with all logits and torch's own backward pass.
"""

from __future__ import annotations

from copy import deepcopy
from functools import cached_property
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor
from transformers import PreTrainedModel

from gvm_stream.config import Config
from gvm_stream.learner.model import set_kernels
from gvm_stream.learner.step.prefix_tree_costs import why_rows
from gvm_stream.methods import load_methods
from gvm_stream.models.dtypes import has_16_bits
from gvm_stream.models.forward import response_states
from gvm_stream.models.lm_head import head_of
from gvm_stream.models.logprobs import token_logprobs
from gvm_stream.models.packing import micro_batch
from gvm_stream.models.precision import autocast, fast_products
from gvm_stream.models.prefix_sharing import has_packed_attention, hook_attention
from gvm_stream.models.small_copy import probe_model
from gvm_stream.models.tree_attention import BLOCK
from gvm_stream.sample import Sample

TOLERANCE = {"float32": 1e-3, "tf32": 2e-2, "float16": 2e-2, "bfloat16": 5e-2}
"""Error that always counts as rounding: in nats for log-probs, and relative to its norm for a gradient."""
ROUNDING = 3
"""Multiple of the plain way's own error in 16 bits that counts as rounding too."""
CHUNK = 100
"""Number of tokens in a chunk of logits. The short rows are one chunk, and the tree is several."""
TEMPERATURE = 0.9


class _Result(NamedTuple):
    logprobs: list[Tensor]
    gradients: list[Tensor]


class Probe:
    """A small model of the architecture of `source`, made-up samples, and what the plain way computes of them."""

    def __init__(self, source: str, config: Config) -> None:
        self._device, self._dtype = torch.device(config.learner.device), config.model.dtype
        self._low = has_16_bits(self._dtype)
        self._source, self._model = source, probe_model(source)
        self._batches = [self._samples(5, 12)]
        if not why_rows([self._model], load_methods(config, "all")):
            block = BLOCK.get(self._device.type, BLOCK["cuda"])
            self._batches.append(self._samples(block // 8, 2 * block // 3))  # a tree of two blocks
        self._expected = self._plain(low=False)

    def difference(self, config: Config) -> str:
        """Return how the learner differs from the plain way with these settings, or an empty string."""
        logprobs, gradient = errors = self._errors(self._fast(config))
        allowed = TOLERANCE[self._dtype if self._low or self._device.type == "cpu" else "tf32"]
        if all(e <= allowed or (self._low and e <= ROUNDING * self._rounding[n]) for n, e in enumerate(errors)):
            return ""
        return f"log-probs differ from the plain computation by {logprobs:.2g} nats, and the gradient by {gradient:.1%}"

    @cached_property
    def _rounding(self) -> tuple[float, float]:
        with fast_products(self._device, self._dtype):
            return self._errors(self._plain(low=True))

    def _samples(self, prompt: int, response: int) -> list[Sample]:
        """Return three responses of different lengths to one prompt."""
        size, random = self._model.config.get_text_config().vocab_size, np.random.default_rng(0)
        shared, *own = (
            random.integers(size // 4, size // 2, length, np.int32)
            for length in (prompt, response, response + 1, response + 4)
        )
        return [Sample.of(shared, tokens) for tokens in own]

    def _placed(self, model: PreTrainedModel, *, low: bool) -> PreTrainedModel:
        torch.nn.Module.to(model, self._device)
        for parameter in model.parameters() if low else ():
            parameter.data = parameter.data.to(getattr(torch, self._dtype))
        return model

    def _plain(self, *, low: bool) -> _Result:
        model, found = self._placed(probe_model(self._source, "eager"), low=low), []
        for samples in self._batches:
            rows = []
            for sample in samples:
                tokens, first = torch.from_numpy(sample.token_ids).to(self._device).long(), sample.prompt_ids.size
                with autocast(self._device, self._dtype if low else "float32"):
                    logits = model(input_ids=tokens[None], use_cache=False).logits[0, first - 1 : -1]
                rows.append((logits.float() / TEMPERATURE).log_softmax(1).gather(1, tokens[first:, None])[:, 0])
            found.append(_backward(torch.cat(rows)))
        return _Result(found, _gradients(model))

    def _fast(self, config: Config) -> _Result:
        model, found, learner = self._placed(deepcopy(self._model), low=self._low), [], config.learner
        set_kernels(model, config, gradient_checkpointing=learner.gradient_checkpointing)
        if trees := not why_rows([model], load_methods(config, "all")):
            hook_attention(model)
        packed = trees and has_packed_attention(model, getattr(torch, self._dtype), self._device)
        try:
            for number, samples in enumerate(self._batches):
                batch = micro_batch(samples, self._device, tree=packed or (trees and number > 0))
                with fast_products(self._device, config.model.dtype, model):
                    with autocast(self._device, self._dtype):
                        hidden, weight, softcap = head_of(model, response_states(model, batch))
                        logprobs, _ = token_logprobs(hidden, weight, batch.target_ids, TEMPERATURE, softcap, CHUNK)
                    found.append(_backward(logprobs))
        finally:
            if learner.compile:  # or this model would use up some of the recompilations that torch allows
                torch.compiler.reset()
        return _Result(found, _gradients(model))

    def _errors(self, found: _Result) -> tuple[float, float]:
        """Return the largest root-mean-square error of a batch's log-probs, and the largest relative error of a
        parameter's gradient. One that is nearly 0, as for the bias of the keys, is measured against the largest."""
        expected = self._expected
        logprobs = [(a - b).square().mean().sqrt() for a, b in zip(found.logprobs, expected.logprobs, strict=True)]
        errors = torch.stack([a.dist(b) for a, b in zip(found.gradients, expected.gradients, strict=True)])
        norms = torch.stack([one.norm() for one in expected.gradients])
        return float(torch.stack(logprobs).max()), float((errors / norms.clamp(min=norms.max() / 50)).max())


def _backward(logprobs: Tensor) -> Tensor:
    """Add the gradient of a weighted sum of log-probs [N], whose size does not depend on N, and return them."""
    weights = torch.arange(len(logprobs), device=logprobs.device).cos() / len(logprobs) ** 0.5
    torch.autograd.backward(logprobs, weights)
    return logprobs.detach()


def _gradients(model: PreTrainedModel) -> list[Tensor]:
    return [(one.new_zeros(()) if one.grad is None else one.grad).float() for one in model.parameters()]
