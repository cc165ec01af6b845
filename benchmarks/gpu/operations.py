"""Counts the tensor operations of an ordinary batch of Qwen2.5-0.5B on a GPU, with tensors that have no values.

    python -m benchmarks.gpu.operations

Views are not counted, and a fused kernel counts once. The batch has four optimiser steps, and its weights stay on the
GPU. An eager pass is counted for comparison; its attention is one call a layer.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any
from unittest.mock import patch

import numpy as np
import torch
from torch.nn.utils import get_total_norm
from torch.utils._python_dispatch import TorchDispatchMode
from transformers import Qwen2Config, Qwen2ForCausalLM

from benchmarks.common.report import finish, parser
from benchmarks.gpu.learner import SIZES
from gvm_stream.config import LearnerSection
from gvm_stream.learner.optimizers.adamw import make_optimizer
from gvm_stream.learner.precision import rounded_weights
from gvm_stream.learner.publishing import publisher
from gvm_stream.learner.publishing.gpu_buffer import copy_into
from gvm_stream.models import fused_rounding, packed_attention
from gvm_stream.models.forward import response_states
from gvm_stream.models.packing import micro_batch
from gvm_stream.models.prefix_sharing import hook_attention
from gvm_stream.sample import Sample
from gvm_stream.stream.weights.canary import canary_logprobs, canary_tokens

STEPS, GOAL = 4, 1500


class Operations(TorchDispatchMode):
    def __init__(self) -> None:
        super().__init__()
        self.counts: Counter[str] = Counter()
        self._part = ""

    @contextmanager
    def of(self, part: str) -> Iterator[None]:
        self._part = part
        with self:
            yield

    def __getitem__(self, grid: object) -> Any:  # noqa: ANN401
        """Stand in for a kernel of Triton."""
        return lambda *_, **__: self.counts.update([self._part])

    def __torch_dispatch__(self, operation: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:  # noqa: ANN401
        self.counts[self._part] += not (operation.is_view or operation is torch.ops.aten._unsafe_view.default)
        return operation(*args, **kwargs or {})


def count() -> dict[str, int]:
    vocabulary, hidden, layers, heads, key_heads, mlp = SIZES["0.5b"]
    sizes = {"hidden_size": hidden, "intermediate_size": mlp, "num_hidden_layers": layers, "vocab_size": vocabulary}
    config = Qwen2Config(num_attention_heads=heads, num_key_value_heads=key_heads, tie_word_embeddings=True, **sizes)
    with torch.device("meta"):
        model = Qwen2ForCausalLM(config).eval()
    hook_attention(model)
    operations, weights = Operations(), rounded_weights.RoundedWeights(model, "bfloat16")
    with ExitStack() as stack:
        stack.enter_context(patch.object(rounded_weights, "FUSED_DEVICES", ("meta",)))
        stack.enter_context(patch.object(packed_attention, "DEVICES", ("meta",)))
        stack.enter_context(patch.object(fused_rounding, "rounding_kernel", operations))
        stack.enter_context(patch("torch.optim.adam._device_dtype_check_for_fused"))
        stack.enter_context(patch("torch.nn.utils.clip_grad._has_foreach_support", lambda *_: True))
        stack.enter_context(patch("transformers.masking_utils.find_packed_sequence_indices", lambda ids: None))
        _batch(model, weights, operations)
    return {part: number for part, number in operations.counts.items() if part}


def _batch(model: Qwen2ForCausalLM, weights: rounded_weights.RoundedWeights, operations: Operations) -> None:
    rows = [Sample.of(np.zeros(100, np.int32), np.full(200, number, np.int32)) for number in range(8)]
    batch, optimizer = micro_batch(rows, "meta", tree=True), make_optimizer(model, LearnerSection())
    with weights.in_use(), operations.of("one pass of the layers"):
        response_states(model, batch).sum().backward()
    for _ in range(STEPS):
        with operations.of("clipping and optimiser"):
            get_total_norm([parameter.grad for parameter in model.parameters()])
            optimizer.step()
        weights.outdate()
        with operations.of("rounding"), weights.in_use():
            pass
    with operations.of("hand-over"):
        published = weights.by_name()
        copy_into(torch.empty(model.num_parameters(), dtype=torch.bfloat16, device="meta"), published.items())
    with operations.of("canary"):
        forward = lambda **inputs: publisher._forward(model, published, True, **inputs)  # noqa: E731
        canary_logprobs(forward, canary_tokens(model.config.vocab_size).to("meta"))


def main() -> None:
    options, counts = parser(__doc__).parse_args(), count()
    outside = sum(counts.values()) - counts["one pass of the layers"]
    finish(counts | {"outside the passes": outside, "goal": GOAL}, as_json=options.json)


if __name__ == "__main__":
    main()
