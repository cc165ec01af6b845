"""Chooses how a model computes: its kernel for attention, and compiled layers."""

from __future__ import annotations

import torch
from transformers import PreTrainedModel

from gvm_stream.dependencies.private_names import attention_kernel
from gvm_stream.errors import ConfigError
from gvm_stream.models.loading import decoder_layers, first_line


def set_attention(model: PreTrainedModel, name: str) -> None:
    """Have the text model use the kernel `name` of transformers. Raise ConfigError if it cannot, or would compute
    something else with it."""
    if name == "auto":
        return
    where, text = f'learner.attention = "{name}" is not for {type(model).__name__}', model.config.get_text_config()
    if name == "sdpa" and getattr(text, "attn_logit_softcapping", None):
        raise ConfigError(
            f'{where}: it would leave out the cap on the logits of attention; expected another, or "auto"'
        )
    try:
        model.set_attn_implementation(name if text is model.config else {"text_config": name})
    except (ValueError, ImportError, KeyError) as error:
        raise ConfigError(f"{where} here: {first_line(error)}") from error
    if (taken := attention_kernel(text)) != name:
        raise ConfigError(f'{where} here: transformers takes "{taken}" in its place')


def avoid_cudnn_attention() -> None:
    """Keep sdpa in this process away from cuDNN, as vLLM does. torch prefers it from an H100 on, but it makes a plan
    for every new shape, and its backward pass can give NaN with a mask (pytorch/pytorch#196678)."""
    torch.backends.cuda.enable_cudnn_sdp(False)


def compile_layers(model: PreTrainedModel) -> None:
    """Compile each decoder layer when it first runs. Layers that are alike share their code, for all shapes. Raise
    ConfigError if the model has no such layers."""
    layers = decoder_layers(model)
    if not layers:
        raise ConfigError(f"learner.compile = true has no effect with {type(model).__name__}: it has no decoder layers")
    for layer in layers:
        layer.compile(dynamic=True)
