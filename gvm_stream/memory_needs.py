"""How much memory the learner and an engine take, calculated from the configuration and the shape of the model."""

from __future__ import annotations

from functools import cache
from typing import NamedTuple

from gvm_stream.config import Config
from gvm_stream.methods import load_methods
from gvm_stream.models.files import is_adapter

DTYPE_BYTES = {"float32": 4, "bfloat16": 2}
USABLE = 0.95
"""Share of a GPU's memory that processes may plan with."""
TRAINING_BYTES = 16
"""Bytes per trained parameter: master weights, gradient and AdamW's two moments in float32."""
REFERENCE_BYTES = 4
"""Bytes per parameter of a frozen model: the reference model, which is kept if learner.kl_coefficient is above 0, and
those of methods."""
LOGITS = 1 << 27
"""Number of logits that the learner computes at a time (`models.logprobs.CHUNK`)."""
LOGITS_BYTES = 8
"""Bytes per logit: its log-prob, and its probability or gradient, in float32."""
CONTEXT_BYTES = 1 << 30
"""Memory that CUDA, its libraries and the gaps of the allocator take in every process."""
ENGINE_BYTES = 4 << 30
"""Memory of vLLM on a GPU beside weights and cache: activations of a prefill, logits, and recorded CUDA graphs."""
SHARERS = 8
"""The transformers engine shares a prefix if at least 1 / `SHARERS` of the running requests have it."""


class Shape(NamedTuple):
    """Model dimensions that determine its memory."""

    parameters: int
    """Number of parameters. Tied parameters count once."""
    layers: int
    hidden: int
    intermediate: int
    """Width of the feed-forward part. Of a mixture of experts, that of all experts which see a token."""
    keys: int
    """Size of the key-value cache per token and layer, in values."""
    vocabulary: int
    tied: bool = False
    """Whether the embedding is the lm_head."""


class LearnerMemory(NamedTuple):
    """Bytes that the learner takes on one device. The first three are those at the peak of a pass."""

    state: float
    """Weights, gradients, moments and averages, frozen models, and copies that are gathered or of a smaller type."""
    activations: float
    logits: float
    publishing: float = 0.0
    """Peak memory while publishing weights."""

    @property
    def training(self) -> float:
        return self.state + self.activations + self.logits

    @property
    def total(self) -> float:
        return max(self.training, self.publishing) + CONTEXT_BYTES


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
        tied=model.get_input_embeddings().weight is model.get_output_embeddings().weight,
    )


def learner_memory(config: Config, shape: Shape, ranks: int = 1, *, reduce_once: bool | None = None) -> LearnerMemory:
    """Return the memory of each of `ranks` with full passes, or with the longest row if that is more. `reduce_once`
    stands in for `learner.reduce_gradients`. `benchmarks/memory.py` compares the result with torch's tracker."""
    learner, size = config.learner, DTYPE_BYTES[config.model.dtype]
    sharded, lora = ranks > 1 or learner.offload_state, bool(learner.lora_rank)
    head = shape.vocabulary * shape.hidden
    outside = head * (1 if shape.tied else 2)
    layer = max(0, shape.parameters - outside) / shape.layers
    adapter = learner.lora_rank * shape.layers * (9 * shape.hidden + shape.keys + 3 * shape.intermediate)
    trained = adapter if lora else shape.parameters
    share = 0.0 if learner.offload_state else 1 / ranks
    resting = share * _resting_bytes(config, shape, trained)
    if reduce_once is None:
        reduce_once = reduces_once(config, ranks, 0)
    state = resting + 4 * trained * (1 if sharded and reduce_once else share)

    tokens = max(learner.micro_batch_tokens, config.sampling.max_tokens + config.data.max_prompt_tokens)
    cast = size == 2 and not sharded and not lora  # autocast makes copies of float32 weights, and states stay float32
    states = 4 if cast else size
    per_layer = layer_bytes(shape, low=size == 2) - (0 if states == 4 else 10 * shape.hidden)
    converted = size == 2 and lora and not sharded  # inputs of the adapter go to float32 and back, each on its own
    per_layer += converted * 6 * shape.hidden
    inputs = 0 if learner.offload_activations else shape.layers * states * shape.hidden
    kept = tokens * (inputs if learner.gradient_checkpointing else shape.layers * per_layer)
    if sharded:  # the embedding and the lm_head stay gathered throughout a pass
        state += size * outside
    elif cast and not learner.gradient_checkpointing:
        state += 2 * layer * shape.layers

    logits = LOGITS_BYTES * min(LOGITS, tokens * shape.vocabulary)
    of_head = 0 if lora else (4 + size + 2 * cast) * head
    at_head = LearnerMemory(state + of_head, kept + tokens * shape.hidden * (4 + 2 * states + 2 * size), logits)
    of_layer = layer * (2 * size + (0 if lora else size + 8) if sharded else 2 * cast)
    waiting = 0 if lora else size * head if sharded else 4 * head * shape.tied
    gradients = 2 * size * shape.intermediate + (states + size) * shape.hidden
    working = (
        per_layer * learner.gradient_checkpointing + gradients + converted * (2 * shape.intermediate + 4 * shape.hidden)
    )
    in_layer = LearnerMemory(state + of_layer + waiting, kept + tokens * working, 0)
    at_end = LearnerMemory(state + (4 + size) * outside * (sharded and not lora), 0, 0)

    gathered = sharded * size * (2 * outside + layer)  # for the canary
    if lora:  # one merged tensor at a time, whose product is float64 if the adapter is served
        merging = (20 if config.stream.weights_address else 8) * shape.hidden * shape.intermediate
        publishing = resting + max(gathered, merging + gathered / 2)
    else:
        publishing = resting + share * 2 * shape.parameters * (size == 2) + gathered
    return max(at_head, in_layer, at_end, key=sum)._replace(publishing=publishing)


def reduces_once(config: Config, ranks: int, capacity: int) -> bool:
    """Return whether the ranks add up their gradients once a step, on devices of `capacity` bytes (0: a CPU)."""
    learner = config.learner
    if learner.reduce_gradients != "auto":
        return learner.reduce_gradients == "step"
    if learner.lora_rank or not capacity:
        return bool(learner.lora_rank)
    needs = learner_memory(config, shape_of(config.model.source), ranks, reduce_once=True)
    return needs.total <= 0.9 * USABLE * capacity  # the estimate may be a tenth too low


def _resting_bytes(config: Config, shape: Shape, trained: int) -> int:
    """Return the bytes that all ranks together keep between two steps."""
    learner = config.learner
    copies = 3 + bool(learner.average) + 2 * bool(learner.bema) + bool(learner.gradient_agreement)
    frozen = sum(shape_of(source, key).parameters for key, source in load_methods(config, "shared").models().items())
    reference = bool(learner.kl_coefficient)
    if learner.lora_rank:
        base = DTYPE_BYTES[config.model.dtype] * (1 + (reference and is_adapter(config.model.source)))
    else:
        base = REFERENCE_BYTES * reference
    return 4 * copies * trained + base * shape.parameters + REFERENCE_BYTES * frozen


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


def cache_rows(config: Config) -> int:
    """Return the number of rows of full length that the key-value cache of an engine needs at most."""
    slots = config.producer.slots
    return slots + shared_rows(slots) * (config.producer.engine == "transformers")


def shared_rows(slots: int) -> int:
    """Return the number of rows for shared prefixes in the cache of a transformers engine with the given number of
    slots."""
    return min(SHARERS, -(-slots // SHARERS))


def engine_devices(config: Config) -> int:
    """Return the number of GPUs among which a producer's engine divides the model."""
    if config.producer.engine != "vllm":
        return 1
    options = config.producer.engine_options
    return int(options.get("tensor_parallel_size", 1)) * int(options.get("pipeline_parallel_size", 1))
