"""One vLLM for all tests of a process: a start takes tens of seconds. Each test sees an engine with its own weights."""

from __future__ import annotations

from contextlib import nullcontext
from pathlib import Path
from typing import Literal

from gvm_stream.producers.engines.vllm import environment

environment.prepare()

import torch  # noqa: E402
from transformers import AutoConfig  # noqa: E402
from vllm import LLMEngine  # noqa: E402
from vllm.distributed import model_parallel_is_initialized  # noqa: E402

from gvm_stream.producers.engines.vllm.engine import VllmEngine  # noqa: E402
from gvm_stream.producers.engines.vllm.engine import start_vllm as start_vllm  # noqa: E402
from gvm_stream.stream.weights.causal_lm import expected_shapes  # noqa: E402
from tests.support.asynchronous_vllm import scheduling_as_on_a_gpu  # noqa: E402

SLOTS = 200
OPTIONS = {"kv_cache_memory_bytes": 1 << 26, "block_size": 32}
"""Blocks small enough for prompts of tests to share some."""


class SharedEngine(VllmEngine):
    def close(self) -> None:
        self.forget()


_started: dict[str, LLMEngine] = {}
"""By architecture and scheduler."""
_last: dict[str, VllmEngine] = {}


def shared_engine(
    model: Path,
    *,
    slots: int,
    max_length: int,
    end_tokens: tuple[int, ...] = (),
    kv_policy: Literal["recompute", "keep"] = "recompute",
    seed: int = 0,
    asynchronous: bool = False,
) -> VllmEngine:
    shapes = expected_shapes(str(model))
    architecture = repr((shapes.shapes, sorted(map(sorted, shapes.tied)), asynchronous))
    if not model_parallel_is_initialized():  # a test has closed an engine of its own, and with it the groups of all
        _started.clear()
        _last.clear()
    if architecture not in _started:
        positions = AutoConfig.from_pretrained(model).max_position_embeddings
        with scheduling_as_on_a_gpu() if asynchronous else nullcontext():
            _started[architecture] = start_vllm(
                str(model), slots=SLOTS, max_length=positions, dtype="float32", seed=0, options=OPTIONS
            )
    llm = _started[architecture]
    if architecture in _last:
        _last[architecture].close()
    engine = SharedEngine(llm, shapes, slots=slots, max_length=max_length, end_tokens=end_tokens, kv_policy=kv_policy)
    _last[architecture] = engine
    engine.load_weights(model / "model.safetensors", 0)
    assert llm.reset_prefix_cache()
    torch.manual_seed(seed)
    return engine


def start(model: Path, *, slots: int, max_length: int, kv_policy="recompute", **options) -> VllmEngine:
    """A vLLM of its own."""
    llm = start_vllm(
        str(model),
        slots=slots,
        max_length=max_length,
        dtype="float32",
        seed=0,
        options={"kv_cache_memory_bytes": 1 << 26, **options},
    )
    shapes = expected_shapes(str(model))
    return VllmEngine(llm, shapes, slots=slots, max_length=max_length, end_tokens=(), kv_policy=kv_policy)
