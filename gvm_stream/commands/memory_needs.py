"""How much memory the learner and an engine take, calculated from the configuration and the shape of the model."""

from __future__ import annotations

from functools import cache
from typing import NamedTuple

from gvm_stream.config import Config
from gvm_stream.methods import load_methods
from gvm_stream.models.files import is_adapter

DTYPE_BYTES = {"float32": 4, "bfloat16": 2}
TRAINING_BYTES = 16
"""Bytes per parameter in the learner: master weights, gradient and AdamW's two moments in float32."""
REFERENCE_BYTES = 4
"""Bytes per parameter of a frozen model: the start model, which is kept if learner.kl_coefficient is above 0, and those
of methods."""
LOGITS = 1 << 27
"""Number of logits that the learner computes at a time (`models.logprobs.CHUNK`)."""
LOGITS_BYTES = 12
"""Bytes per logit: its value, its probability and its gradient in float32."""
CONTEXT_BYTES = 1 << 30
"""Memory that CUDA, its libraries and the gaps of the allocator take in every process."""
ENGINE_BYTES = 4 << 30
"""Memory of vLLM on a GPU beside weights and cache: activations of a prefill, logits, and recorded CUDA graphs."""


class Shape(NamedTuple):
    """What the memory of a model depends on."""

    parameters: int
    """Number of parameters. Tied parameters count once."""
    layers: int
    hidden: int
    intermediate: int
    """Width of the feed-forward part. Of a mixture of experts, that of all experts which see a token."""
    keys: int
    """Numbers in the key-value cache for a token in one layer."""
    vocabulary: int


class LearnerMemory(NamedTuple):
    """Bytes that the learner takes, on one device."""

    state: float
    """Weights, gradients and moments, the reference model, and copies of the weights in a smaller type."""
    activations: float
    logits: float

    @property
    def total(self) -> float:
        return sum(self) + CONTEXT_BYTES


@cache
def shape_of(path: str, key: str = "model.path") -> Shape:
    """Return the shape of the model at `path` (a checkpoint folder or hub name), without loading its weights. Raise
    ModelError if it cannot be loaded, with the configuration key that names it."""
    from gvm_stream.models.loading import load_skeleton  # imports torch

    model = load_skeleton(path, key)
    text = model.config.get_text_config(decoder=True)
    hidden, heads = text.hidden_size, text.num_attention_heads
    head = getattr(text, "head_dim", None) or hidden // heads
    experts = getattr(text, "num_experts_per_tok", None) or 1
    width = getattr(text, "moe_intermediate_size", None) or getattr(text, "intermediate_size", None) or 4 * hidden
    return Shape(
        parameters=sum(parameter.numel() for parameter in model.parameters()),
        layers=text.num_hidden_layers,
        hidden=hidden,
        intermediate=width * experts,
        keys=2 * head * (getattr(text, "num_key_value_heads", None) or heads),
        vocabulary=text.vocab_size,
    )


def learner_memory(config: Config, shape: Shape) -> LearnerMemory:
    learner, low = config.learner, config.model.dtype == "bfloat16"
    state = TRAINING_BYTES + (REFERENCE_BYTES if learner.kl_coefficient else 0) + (2 if low else 0)
    if learner.lora_rank:  # frozen weights, as much again as room for the adapter and its sums, and a start model
        reference = bool(learner.kl_coefficient) and is_adapter(config.model.source)
        state = (2 + reference) * DTYPE_BYTES[config.model.dtype]
    frozen = sum(shape_of(source, key).parameters for key, source in load_methods(config, "shared").models().items())
    layer = layer_bytes(shape, low=low)
    tokens = learner.micro_batch_tokens
    kept = layer + shape.layers * 4 * shape.hidden if learner.gradient_checkpointing else shape.layers * layer
    return LearnerMemory(
        state=shape.parameters * state + REFERENCE_BYTES * frozen,
        activations=tokens * kept,
        logits=LOGITS_BYTES * min(LOGITS, tokens * shape.vocabulary),
    )


def layer_bytes(shape: Shape, *, low: bool) -> int:
    """Return the bytes per token that a decoder layer keeps for its backward pass, with fused attention. `low` says
    whether products are computed in bfloat16; the hidden states between them are always float32."""
    if low:
        return 30 * shape.hidden + 2 * shape.keys + 8 * shape.intermediate
    return 32 * shape.hidden + 4 * shape.keys + 16 * shape.intermediate


def engine_bytes(config: Config, shape: Shape) -> float:
    """Return the bytes that an engine takes on all its devices together, without its key-value cache."""
    beside = engine_devices(config) * (ENGINE_BYTES + CONTEXT_BYTES) if config.producer.engine == "vllm" else 0
    return shape.parameters * DTYPE_BYTES[config.model.dtype] + beside


def cache_bytes(config: Config, shape: Shape, tokens: int) -> int:
    """Return the size of the key-value cache for `tokens` tokens."""
    return tokens * shape.layers * shape.keys * DTYPE_BYTES[config.model.dtype]


def engine_devices(config: Config) -> int:
    """Return the number of GPUs among which a producer's engine divides the model."""
    if config.producer.engine != "vllm":
        return 1
    options = config.producer.engine_options
    return int(options.get("tensor_parallel_size", 1)) * int(options.get("pipeline_parallel_size", 1))
