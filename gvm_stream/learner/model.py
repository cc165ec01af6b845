"""Loads the causal LM of the learner."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from types import MethodType
from typing import Any

import torch
from safetensors import SafetensorError
from torch.utils.checkpoint import checkpoint
from transformers import PreTrainedModel
from transformers.modeling_layers import GradientCheckpointingLayer

from gvm_stream.config import Config
from gvm_stream.errors import ConfigError, ModelError
from gvm_stream.learner.distributed.ranks import Ranks
from gvm_stream.learner.distributed.sharding import shard
from gvm_stream.learner.lora import add_adapter
from gvm_stream.models.adapters import merge_adapter
from gvm_stream.models.files import base_of, is_adapter
from gvm_stream.models.kernels import compile_layers, set_attention
from gvm_stream.models.lm_head import head_problem
from gvm_stream.models.loading import decoder_layers, first_line, load_base, text_model
from gvm_stream.models.prefix_sharing import keep_attention_fused
from gvm_stream.models.quantization import stored_quantization
from gvm_stream.models.quantized_layers import is_quantized
from gvm_stream.models.vision.encoder import encoder_modules
from gvm_stream.models.vision.hooks import hook_images
from gvm_stream.stream.protocol.image_client import run_images


def load_model(path: str, dtype: str, device: str, *, quantization: str = "") -> PreTrainedModel:
    """Load a causal LM (a folder or hub name) with weights of `dtype` and without dropout. Raise ModelError if it
    cannot be loaded or lacks something that the learner needs. An adapter is added to the weights of its base model.

    `dtype` is a torch name, or "auto" for the type of the checkpoint. On a CPU, the weights are then mapped into
    memory, which all processes of a host share.

    The master weights should be float32: a step of AdamW with a learning rate of 1e-6 is below the resolution of
    bfloat16.
    """
    stored_quantization(path, "model.path")
    try:
        kind = dtype if dtype == "auto" else getattr(torch, dtype)
        model, missing = load_base(path, kind, quantization=quantization, device=device)
        torch.nn.Module.to(model, device)  # in place; the override of transformers is not typed
    except (OSError, ValueError, KeyError, RuntimeError, AssertionError, ImportError, SafetensorError) as error:
        # A torch without CUDA raises AssertionError if it is asked for a CUDA device.
        raise ModelError(
            f"model {path!r} cannot be loaded as a causal LM in {dtype} on {device}: {first_line(error)}"
        ) from error
    if is_quantized(model.get_output_embeddings().weight):
        raise ModelError(
            f"model {path!r} has a quantised lm_head; expected the model that it was made from, with "
            'model.quantization = "nf4"'
        )
    if missing:
        raise ModelError(f"model {path!r} lacks {len(missing)} of its weights, the first of them {min(missing)!r}")
    if is_adapter(path):
        merge_adapter(model, path)
    model.train(False)
    if problem := head_problem(model):
        raise ModelError(f"model {path!r} ({type(model).__name__}) {problem}")
    model.requires_grad_(False)  # a vision tower stays as it is
    for part in (text_model(model), model.get_output_embeddings()):
        for parameter in part.parameters():
            parameter.requires_grad_(not is_quantized(parameter))
    return model


def checkpoint_layers(
    model: PreTrainedModel, *, offload: bool = False, compiled: bool = False, above_tokens: int = 0
) -> None:
    """Have backward passes compute every layer of `model` again instead of keeping its activations. With `offload`, the
    inputs of the layers wait in main memory. `compiled` layers are compiled inside the checkpoint, since the compiler
    gives up a checkpoint that has the attention of a prefix tree in it. With `above_tokens`, the last layers keep their
    activations, up to those of a whole pass of so many tokens.

    transformers' own checkpointing only takes effect in training mode, and here the model stays in evaluation mode,
    without dropout. Raise ModelError if the model has no decoder layers.
    """
    layers = decoder_layers(model)
    if not layers:
        raise ModelError(
            f"learner.gradient_checkpointing has no effect with {type(model).__name__}: it has no such layers"
        )
    for number, layer in enumerate(layers):
        forward = torch.compile(type(layer).forward, dynamic=True) if compiled else type(layer).forward
        chosen = partial(_offloaded if offload else _checkpointed, forward)
        if above_tokens:
            chosen = partial(_by_length, above_tokens * len(layers) // (len(layers) - number), forward, chosen)
        layer.forward = MethodType(chosen, layer)


def _by_length(
    most_tokens: int,
    short: Callable[..., Any],
    long: Callable[..., Any],
    layer: torch.nn.Module,
    *inputs: Any,  # noqa: ANN401
    **options: Any,  # noqa: ANN401
) -> Any:  # noqa: ANN401
    states = inputs[0] if inputs else options["hidden_states"]
    forward = short if states.shape[:-1].numel() <= most_tokens else long
    return forward(layer, *inputs, **options)


def _checkpointed(forward: Callable[..., Any], layer: torch.nn.Module, *inputs: Any, **options: Any) -> Any:  # noqa: ANN401
    """The forward pass of a layer, with gradient checkpointing. Its hooks, such as those of FSDP, stay outside and are
    not run again."""
    return checkpoint(partial(forward, layer, **options), *inputs, use_reentrant=False)


def _offloaded(forward: Callable[..., Any], layer: torch.nn.Module, *inputs: Any, **options: Any) -> Any:  # noqa: ANN401
    with torch.autograd.graph.save_on_cpu(pin_memory=torch.cuda.is_available()):
        return _checkpointed(forward, layer, *inputs, **options)


def load_and_shard(path: str, config: Config, ranks: Ranks, *, frozen: bool = False) -> PreTrainedModel:
    """Load a model for the learner, with the trainable weights in float32, sharded if there are several ranks."""
    device, learner = config.learner.device, config.learner
    at = "cpu" if ranks.sharded else device
    if learner.lora_rank:
        at = device if config.model.quantized else at  # 4-bit weights are not sharded
        model = load_model(base_of(config.model.source), config.model.dtype, at, quantization=config.model.quantization)
        add_adapter(model, learner, path if is_adapter(path) else None)
    elif is_adapter(path):  # merged in the type of the passes, which would otherwise round it away
        model = load_model(path, config.model.dtype, at)
        torch.nn.Module.float(model)
    else:
        model = load_model(path, "auto" if ranks.sharded else "float32", at)
    gradient_checkpointing = learner.gradient_checkpointing and not frozen
    if learner.train_vision_encoder:
        _train_encoder(model, config, gradient_checkpointing=gradient_checkpointing)
    hook_images(model, run_images(config), trained=learner.train_vision_encoder)
    set_kernels(model, config, gradient_checkpointing=gradient_checkpointing)
    model = shard(model, ranks, learner.device, config.model.dtype, offload=learner.offload_state)
    return model.requires_grad_(False) if frozen else model


def set_kernels(model: PreTrainedModel, config: Config, *, gradient_checkpointing: bool) -> None:
    """Apply the settings that change how the layers compute, and not what."""
    learner = config.learner
    set_attention(model, learner.attention)
    keep_attention_fused(model, getattr(torch, config.model.dtype), torch.device(learner.device))
    if gradient_checkpointing:
        checkpoint_layers(model, offload=learner.offload_activations, compiled=learner.compile)
    elif learner.recompute_above_tokens:
        checkpoint_layers(model, compiled=learner.compile, above_tokens=learner.recompute_above_tokens)
    elif learner.compile:
        compile_layers(model)


def _train_encoder(model: PreTrainedModel, config: Config, *, gradient_checkpointing: bool) -> None:
    encoder = encoder_modules(model)
    if not config.learner.lora_rank:
        encoder.requires_grad_(True)
    elif not any(parameter.requires_grad for parameter in encoder.parameters()):
        raise ConfigError(
            f"learner.train_vision_encoder = true, and model.path = {config.model.path!r} is an adapter without layers "
            "in the vision encoder; expected false, or the merged model"
        )
    for layer in encoder.modules() if gradient_checkpointing else ():
        if isinstance(layer, GradientCheckpointingLayer):
            layer.forward = MethodType(partial(_checkpointed, type(layer).forward), layer)
