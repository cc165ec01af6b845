"""Memory of the learner and of an engine, calculated from the configuration and the shape of the model."""

from __future__ import annotations

from functools import cache
from typing import TYPE_CHECKING, NamedTuple

from gvm_stream.config import Config
from gvm_stream.dependencies.private_names import attention_kernel
from gvm_stream.methods import load_methods
from gvm_stream.models.files import is_adapter
from gvm_stream.models.quantization import bytes_per_weight, stored_quantization
from gvm_stream.models.vision.processor import FEATURE_BYTES, MODEL_TYPES, PIXEL_BYTES

if TYPE_CHECKING:
    from transformers import PreTrainedModel

DTYPE_BYTES = {"float32": 4, "bfloat16": 2, "float16": 2}
USABLE = 0.95
"""Share of a GPU's memory that processes may plan with."""
MOMENT_BLOCK, MIN_8BIT_ROW = 256, 128
"""Number of 8-bit moments that share a scale in bitsandbytes, and the shortest row that is worth such a block."""
REFERENCE_BYTES = 4
"""Bytes per parameter of a frozen model: those of methods, and the reference model of a sharded learner."""
LOGITS_BYTES, CPU_LOGITS_BYTES = 1 << 30, 1 << 28
"""Size of the logits that the learner computes at a time (`models.logprobs.CHUNK`), or half with a frozen lm_head."""
CONTEXT_BYTES = 1 << 30
"""Memory that CUDA, its libraries and the gaps of the allocator take in every process."""
ENGINE_BYTES = 4 << 30
"""Memory of vLLM on a GPU beside weights and cache: activations of a prefill, logits, and recorded CUDA graphs."""
PREFILL_OPTION = "max_num_batched_tokens"
"""Option of vLLM with which that memory is calculated instead."""
VLLM_PREFILL = 16_384
"""Its default on large GPUs."""
VLLM_SHARE = 0.92
"""Default of `gpu_memory_utilization`. From 0.34 on vLLM would fill the GPU, and leave no room for a weight update."""
GRAPH_BYTES = 3 << 28
"""Memory of vLLM's recorded CUDA graphs and of the workspaces of its kernels."""
SAMPLING_BYTES = 24
"""Bytes per logit while an engine samples."""
PROCESS_BYTES = 3 << 29
"""Main memory of a process with torch and CUDA's libraries."""
NCCL_BYTES = 1 << 29
"""GPU memory of the buffers of a transfer by NCCL, at each end."""
TREE_BLOCK = 2048
"""Largest number of queries in a block of a prefix tree, or in a prefill of the transformers engine."""
SHARERS = 8
"""The transformers engine shares a prefix if at least 1 / `SHARERS` of the running requests have it."""


class EncoderShape(NamedTuple):
    """Dimensions of a vision encoder with its projector."""

    parameters: int
    layers: int
    hidden: int
    intermediate: int
    patches: int
    """Number of patches for each image token."""
    lora_width: int
    """Number of parameters of an adapter of rank 1."""
    gated: bool = True
    """Whether the feed-forward part has a gate, which doubles its activations."""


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
    heads: int = 0
    eager: bool = False
    """Whether the model computes attention without a fused kernel, unless it is told otherwise."""
    window: int = 0
    """Length of its sliding window, if it has one."""
    encoder: EncoderShape | None = None
    """Its vision encoder, whose parameters are among `parameters`."""
    quantizable: int = 0
    """Number of parameters in the linear layers that QLoRA keeps in 4 bits."""
    quantization: str = ""
    """The 4-bit format in which the checkpoint has them, if any."""
    head_size: int = 0
    """Size of the largest attention head; 0 if it is not known."""
    packs: bool = False
    """Whether a pass has no shapes but those of its prefix tree, so that the layers are compiled once."""


class LearnerMemory(NamedTuple):
    """Bytes that the learner takes on one device. The first three are those at the peak of a pass."""

    state: float
    """Weights, gradients, moments and averages, frozen models, and copies that are gathered or of a smaller type."""
    activations: float
    logits: float
    publishing: float = 0.0
    """Peak memory while publishing weights."""
    sender: float = 0.0
    """Memory of the process beside the first rank that sends weights by NCCL."""

    @property
    def training(self) -> float:
        return self.state + self.activations + self.logits

    @property
    def total(self) -> float:
        return max(self.training, self.publishing) + self.sender + CONTEXT_BYTES


@cache
def shape_of(path: str, key: str = "model.path") -> Shape:
    """Return the shape of the model at `path` (a checkpoint folder or hub name), without loading its weights. Raise
    ModelError if it cannot be loaded, with the configuration key that names it."""
    from gvm_stream.models.loading import load_skeleton  # imports torch
    from gvm_stream.models.prefix_sharing import sharing_problem
    from gvm_stream.models.quantized_layers import quantizable_layers

    model = load_skeleton(path, key)
    text = model.config.get_text_config(decoder=True)
    if getattr(text, "is_heterogeneous", False):  # Gemma 4 has larger heads in some layers
        text = max(text.per_layer_config, key=lambda layer: getattr(layer, "head_dim", None) or 0)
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
        heads=heads,
        eager=attention_kernel(text) == "eager" or bool(getattr(text, "attn_logit_softcapping", None)),
        window=getattr(text, "sliding_window", None) or 0,
        encoder=_encoder_shape(model) if model.config.model_type in MODEL_TYPES else None,
        quantizable=sum(layer.get_parameter("weight").numel() for layer in quantizable_layers(model)),
        quantization=stored_quantization(path, key),
        head_size=head,
        packs=experts == 1 and not sharing_problem(model) and attention_kernel(text) == "sdpa",
    )


def _encoder_shape(model: PreTrainedModel) -> EncoderShape:
    from gvm_stream.models.vision.encoder import encoder_modules

    vision, weights = model.config.vision_config, list(encoder_modules(model).parameters())
    return EncoderShape(
        parameters=sum(weight.numel() for weight in weights),
        layers=getattr(vision, "depth", None) or vision.num_hidden_layers,
        hidden=vision.hidden_size,
        intermediate=vision.intermediate_size,
        patches=(getattr(vision, "spatial_merge_size", None) or model.config.scale_factor) ** 2,
        lora_width=sum(sum(weight.shape) for weight in weights if weight.ndim == 2),
        gated=vision.hidden_act == "silu",
    )


def packed_bytes(config: Config, shape: Shape) -> int:
    """Return the size of the model's 4-bit weights with their scales, or 0 if it is not quantised."""
    quantization = shape.quantization or config.model.quantization
    return round(bytes_per_weight(quantization) * shape.quantizable) if quantization else 0


def weight_bytes(config: Config, shape: Shape) -> int:
    """Return the size of the weights that an engine holds, and a learner under its adapter."""
    packed = packed_bytes(config, shape)
    return packed + DTYPE_BYTES[config.model.dtype] * (shape.parameters - shape.quantizable * bool(packed))


def _unpacking_bytes(config: Config, shape: Shape) -> int:
    """Return the size of the largest matrix of a 4-bit model while it is dequantised for a product."""
    return DTYPE_BYTES[config.model.dtype] * shape.hidden * shape.intermediate * bool(packed_bytes(config, shape))


def _sends_adapters(config: Config, shape: Shape) -> bool:
    """Return `config.sends_adapters` without reading a file, which would take most of the time of a search."""
    return config.producer.weights == "adapter" or bool(packed_bytes(config, shape))


def encoder_of(config: Config, shape: Shape) -> EncoderShape | None:
    """Return the vision encoder if the run uses it."""
    return shape.encoder if config.data.images else None


def encoding_bytes(config: Config, shape: Shape, tokens: int, *, trained: bool = False) -> int:
    """Return the activations of the vision encoder for so many image tokens. Unless it is `trained`, they are those of
    one layer, without gradients."""
    if not (encoder := encoder_of(config, shape)):
        return 0
    size, hidden = DTYPE_BYTES[config.model.dtype], encoder.hidden
    per_patch = size * (6 * hidden + 3 * encoder.intermediate)
    if trained:
        width = encoder.intermediate // (1 if encoder.gated else 2)
        layer = layer_bytes(Shape(0, 1, hidden, width, 2 * hidden, 0), low=size == 2)
        recomputed = layer + encoder.layers * 4 * hidden
        per_patch += recomputed if config.learner.gradient_checkpointing else encoder.layers * layer
    return tokens * encoder.patches * per_patch


def learner_memory(config: Config, shape: Shape, ranks: int = 1, *, reduce_once: bool | None = None) -> LearnerMemory:
    """Return the memory of each of `ranks` with full passes, or with the longest row if that is more. `reduce_once`
    stands in for `learner.reduce_gradients`. `benchmarks/resources/memory.py` compares it with torch's tracker."""
    learner, size = config.learner, DTYPE_BYTES[config.model.dtype]
    sharded, lora = ranks > 1 or learner.offload_state, bool(learner.lora_rank)
    head = shape.vocabulary * shape.hidden
    encoder = encoder_of(config, shape)
    outside = head * (1 if shape.tied else 2) + (encoder.parameters if encoder else 0)
    packed, unpacked = packed_bytes(config, shape), _unpacking_bytes(config, shape)
    layer = max(0, shape.parameters - outside - shape.quantizable * bool(packed)) / shape.layers
    trained = trained_parameters(config, shape)
    share = 0.0 if learner.offload_state else 1 / ranks
    resting = share * _resting_bytes(config, shape, sharded=sharded) + _bases(config) * packed + _feature_bytes(config)
    if reduce_once is None:
        reduce_once = reduces_once(config, ranks, 0)
    state = resting + 4 * trained * (1 if sharded and reduce_once else share)

    tokens = max(learner.micro_batch_tokens, config.sampling.max_tokens + config.data.max_prompt_tokens)
    copy = _rounded_bytes(config, shape)
    state += share * copy
    per_layer = layer_bytes(shape, low=size == 2) - (0 if size == 4 else 10 * shape.hidden)
    converted = size == 2 and lora and not sharded  # inputs of the adapter go to float32 and back, each on its own
    per_layer += converted * 6 * shape.hidden
    of_scores, of_their_gradients = _attention_bytes(config, shape)
    per_layer += of_scores
    inputs = 0 if learner.offload_activations else size * shape.hidden
    recomputed = _recomputed_layers(config, shape, tokens)
    kept = tokens * (inputs * recomputed + per_layer * (shape.layers - recomputed))
    if recomputed and not learner.gradient_checkpointing:  # a shorter pass may keep more
        kept = max(kept, learner.recompute_above_tokens * shape.layers * per_layer)
    if learner.train_vision_encoder:  # an image is encoded once in a pass
        of_images = min(tokens, config.allocation.prompts_per_step * config.data.max_prompt_tokens)
        kept += encoding_bytes(config, shape, of_images, trained=True)
    if sharded:  # the embedding, the lm_head and a vision encoder stay gathered throughout a pass
        state += size * outside

    chunk = (CPU_LOGITS_BYTES if learner.device == "cpu" else LOGITS_BYTES) // (1 + lora)
    logits = min(chunk, size * tokens * shape.vocabulary)
    of_head = 0 if lora else (4 + size) * head
    at_head = LearnerMemory(state + of_head, kept + tokens * shape.hidden * (4 + 4 * size), logits)
    of_layer = layer * (2 * size + (0 if lora else size + 8) if sharded else 2 * bool(copy))
    waiting = 0 if lora else size * head * (sharded or shape.tied)
    gradients = 2 * size * shape.intermediate + 2 * size * shape.hidden
    gradients = max(gradients, of_their_gradients)
    again = per_layer if recomputed == shape.layers else 0  # or it takes the room of a layer that was kept
    working = again + gradients + converted * (2 * shape.intermediate + 4 * shape.hidden)
    in_layer = LearnerMemory(state + of_layer + waiting + unpacked, kept + tokens * working, 0)
    in_encoder = LearnerMemory(state, encoding_bytes(config, shape, config.data.max_prompt_tokens), 0)
    # The lm_head is copied for the KL of an update, unless its master weights are at hand.
    in_float32 = size == 2 and (sharded or lora) and measures_in_float32(config)
    measuring = LearnerMemory(state + 4 * head * in_float32, tokens * 4 * shape.hidden, logits)
    at_end = LearnerMemory(state + (4 + size) * outside * (sharded and not lora), 0, 0)

    gathered = sharded * size * (2 * outside + layer)  # for the canary
    if _sends_adapters(config, shape):
        publishing = resting + gathered + unpacked
    elif lora:  # one merged tensor at a time, whose product is float64 if the adapter is served
        merging = (20 if config.stream.weights_address else 8) * shape.hidden * shape.intermediate
        publishing = resting + max(gathered, merging + gathered / 2)
    else:
        publishing = resting + share * copy + gathered
    sender = (CONTEXT_BYTES + NCCL_BYTES + 2 * size * head) * bool(config.stream.nccl_address)
    return max(at_head, in_layer, at_end, in_encoder, measuring, key=sum)._replace(publishing=publishing, sender=sender)


def _rounded_bytes(config: Config, shape: Shape) -> int:
    """Return the size of the 16-bit copy of the float32 weights, with which passes compute, on all ranks together."""
    return 2 * shape.parameters * (DTYPE_BYTES[config.model.dtype] == 2 and not config.learner.lora_rank)


def _recomputed_layers(config: Config, shape: Shape, tokens: int) -> int:
    """Return the number of layers that a pass of so many tokens computes again."""
    if config.learner.gradient_checkpointing:
        return shape.layers
    limit = config.learner.recompute_above_tokens or tokens
    return max(0, shape.layers - shape.layers * limit // tokens)


def measures_in_float32(config: Config) -> bool:
    """Return whether the learner measures its updates with `full_precision`. 4-bit layers and flash attention are bound
    to bfloat16, and so are the features of images, which are cached for training."""
    bound = config.model.quantized or config.learner.attention.startswith("flash") or config.data.images
    return config.model.dtype == "float32" or not bound


def trained_parameters(config: Config, shape: Shape) -> int:
    adapter = config.learner.lora_rank * shape.layers * (9 * shape.hidden + shape.keys + 3 * shape.intermediate)
    if adapter and shape.encoder and config.learner.train_vision_encoder:
        adapter += config.learner.lora_rank * shape.encoder.lora_width
    return adapter or shape.parameters - _frozen_encoder(config, shape)


def _frozen_encoder(config: Config, shape: Shape) -> int:
    """Return the number of parameters of a vision encoder that is used and not trained."""
    encoder = encoder_of(config, shape)
    return encoder.parameters if encoder and not config.learner.train_vision_encoder else 0


def _feature_bytes(config: Config) -> int:
    """Return the size of a rank's caches of image features. Every model with a frozen encoder has one."""
    if not config.data.images:
        return 0
    frozen = len(load_methods(config, "shared").models()) + bool(config.learner.kl_coefficient)
    return FEATURE_BYTES * (frozen + (not config.learner.train_vision_encoder))


def main_memory_bytes(config: Config, shape: Shape, ranks: int, producers: int) -> float:
    """Return the main memory that a run with a learner on GPUs needs, apart from `copy_bytes`."""
    learner, size, trained = config.learner, DTYPE_BYTES[config.model.dtype], trained_parameters(config, shape)
    weights = weight_bytes(config, shape) if learner.lora_rank else 4 * shape.parameters
    held = 8 * shape.vocabulary * shape.hidden * (not learner.lora_rank)  # the two largest tensors of a checkpoint
    if learner.offload_state:
        unpinned = state_bytes(config, shape) - 4 * trained  # the optimiser's
        pinned = _resting_bytes(config, shape) + 4 * trained + _rounded_bytes(config, shape) - unpinned
        held = unpinned + round(_pinning_factor(shape, ranks) * pinned)
    if learner.offload_activations:
        held += 2 * 4 * ranks * max(learner.micro_batch_tokens, config.max_length) * shape.layers * shape.hidden
    loading = weights if ranks == 1 or learner.lora_rank else 0  # ranks convert whole weights a layer at a time
    pixels = (ranks + producers) * PIXEL_BYTES * config.data.images
    return (1 + ranks + producers) * PROCESS_BYTES + pixels + max(held, loading * (ranks if size == 4 else 1))


def reward_model_bytes(config: Config) -> int:
    """Return the memory of the process with a producer's reward models, on their device."""
    settings = config.verifier.reward_model
    if not settings.paths:
        return 0
    from gvm_stream.verify.parts.classifier import memory_bytes  # imports torch

    sizes = (memory_bytes(path, settings.device, settings.batch_tokens, config.max_length) for path in settings.paths)
    return (1 << 29) + sum(sizes)


def copy_bytes(config: Config, parameters: int, trained: int) -> int:
    """Return the main memory for the copies from which weights and a checkpoint are written during training."""
    published = 4 * trained if config.sends_adapters else DTYPE_BYTES[config.model.dtype] * parameters
    saved = _saved_by_8_bits(config, shape_of(config.model.source)) if config.learner.optimizer == "adamw_8bit" else 0
    return published + 4 * _copies(config) * trained - saved


def _attention_bytes(config: Config, shape: Shape) -> tuple[int, int]:
    """Return the bytes per token that a layer keeps for attention beyond `layer_bytes`, and for its gradients."""
    learner, size = config.learner, DTYPE_BYTES[config.model.dtype]
    row = config.sampling.max_tokens + config.data.max_prompt_tokens
    if learner.attention == "eager" or (learner.attention == "auto" and shape.eager):
        in_tree = min(TREE_BLOCK, learner.micro_batch_tokens) * (row + TREE_BLOCK) // learner.micro_batch_tokens
        scores = shape.heads * max(row, min(in_tree, learner.micro_batch_tokens))
        return scores * (4 + 2 * (size == 2) + size * shape.eager) + 4 * row, scores * (4 + size)
    masked = 0 < shape.window < row and learner.attention in ("auto", "sdpa")
    repeated = masked or (size == 4 and learner.device != "cpu")  # keys and values, for every head
    return masked * (1 + size) * row + repeated * size * max(0, 2 * shape.hidden - shape.keys), 0


def _pinning_factor(shape: Shape, ranks: int) -> float:
    """Return the factor by which weights grow in pinned memory, where torch rounds each up to a power of two."""
    matrices = (
        (3 * shape.layers, shape.intermediate),
        (2 * shape.layers, shape.hidden),
        (2 - shape.tied, shape.vocabulary),
    )
    shards = [(count, -(-rows // ranks) * shape.hidden) for count, rows in matrices]
    return sum(count << (size - 1).bit_length() for count, size in shards) / sum(count * size for count, size in shards)


def _copies(config: Config) -> int:
    """Return the number of float32 values that are kept for a trained parameter."""
    learner = config.learner
    return 3 + bool(learner.average) + 2 * bool(learner.bema) + bool(learner.gradient_agreement)


def state_bytes(config: Config, shape: Shape) -> int:
    """Return the size of the trained weights with their moments and averages."""
    saved = _saved_by_8_bits(config, shape) if config.learner.optimizer == "adamw_8bit" else 0
    return 4 * _copies(config) * trained_parameters(config, shape) - saved


def _saved_by_8_bits(config: Config, shape: Shape) -> int:
    """Return the bytes by which the moments of 8-bit AdamW are smaller. Embeddings and short rows keep float32."""

    def of_row(width: int) -> int:
        return (8 * width - 2 * (MOMENT_BLOCK + 4) * -(-width // MOMENT_BLOCK)) * (width >= MIN_8BIT_ROW)

    hidden, intermediate = shape.hidden, shape.intermediate
    if rank := config.learner.lora_rank:
        outputs = 3 * hidden + shape.keys + 2 * intermediate
        return shape.layers * (rank * (6 * of_row(hidden) + of_row(intermediate)) + outputs * of_row(rank))
    rows = trained_parameters(config, shape) // hidden - shape.vocabulary - shape.layers * intermediate
    return rows * of_row(hidden) + shape.layers * hidden * of_row(intermediate)


def _bases(config: Config) -> int:
    """Return the number of copies of the base model under LoRA. A reference with an adapter has its own."""
    return 1 + bool(config.learner.kl_coefficient and is_adapter(config.model.source))


def reduces_once(config: Config, ranks: int, capacity: int) -> bool:
    """Return whether the ranks add up their gradients once a step, on devices of `capacity` bytes (0: a CPU)."""
    learner = config.learner
    if learner.reduce_gradients != "auto":
        return learner.reduce_gradients == "step"
    if learner.lora_rank or not capacity:
        return bool(learner.lora_rank)
    needs = learner_memory(config, shape_of(config.model.source), ranks, reduce_once=True)
    return needs.total <= 0.9 * USABLE * capacity  # the estimate may be a tenth too low


def _resting_bytes(config: Config, shape: Shape, *, sharded: bool = True) -> int:
    """Return the bytes that all ranks together keep between two steps, except 4-bit weights: each has all of those."""
    learner = config.learner
    frozen = sum(shape_of(source, key).parameters for key, source in load_methods(config, "shared").models().items())
    if learner.lora_rank:
        base = _bases(config) * (weight_bytes(config, shape) - packed_bytes(config, shape))
    else:
        size = REFERENCE_BYTES if sharded else DTYPE_BYTES[config.model.dtype]
        base = size * shape.parameters * bool(learner.kl_coefficient)
        frozen += _frozen_encoder(config, shape)
    return state_bytes(config, shape) + base + REFERENCE_BYTES * frozen


def layer_bytes(shape: Shape, *, low: bool) -> int:
    """Return the bytes per token that a decoder layer keeps for its backward pass, with fused attention. `low` says
    whether products are computed in 16 bits. The hidden states between them count as float32."""
    if low:
        return 30 * shape.hidden + 2 * shape.keys + 8 * shape.intermediate
    return 32 * shape.hidden + 4 * shape.keys + 16 * shape.intermediate


def engine_bytes(config: Config, shape: Shape) -> float:
    """Return the bytes that an engine takes on all its devices together, without its key-value cache."""
    producer, size = config.producer, DTYPE_BYTES[config.model.dtype]
    per_token, sampling = (
        size * (6 * shape.hidden + 3 * shape.intermediate),
        SAMPLING_BYTES * producer.slots * shape.vocabulary,
    )
    # vLLM encodes all images of a prefill at once, and at its start one that fills a whole row.
    encoded = max(int(producer.engine_options.get(PREFILL_OPTION) or VLLM_PREFILL), config.max_length)
    images = encoding_bytes(config, shape, encoded if producer.uses_vllm else config.data.max_prompt_tokens)
    images += FEATURE_BYTES * config.data.images
    adapters = _sends_adapters(config, shape)
    weights = weight_bytes(config, shape) + _unpacking_bytes(config, shape)
    weights += adapters * (size if producer.uses_vllm else 4) * trained_parameters(config, shape)
    if producer.engine == "vllm":
        beside = ENGINE_BYTES
        if tokens := producer.engine_options.get(PREFILL_OPTION):
            update = 0 if adapters else size * shape.vocabulary * shape.hidden  # one tensor is held twice
            beside = GRAPH_BYTES + max(int(tokens) * per_token + sampling, update)
        beside += NCCL_BYTES * (producer.weights == "nccl")
    elif producer.uses_vllm or producer.device == "cpu":
        return weights + images
    else:
        scores = (config.max_length + TREE_BLOCK) * (8 + 10 * shape.heads * shape.eager)
        beside = max(sampling, (4 if 0 < shape.window < config.max_length else 1) * TREE_BLOCK * (per_token + scores))
    return weights + engine_devices(config) * (beside + images + CONTEXT_BYTES)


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
