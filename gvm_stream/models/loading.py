"""Makes models of transformers, in the same way for learner, engines and checks.

A multimodal checkpoint is loaded whole, so that it can be saved whole; without images, only its text model runs.
"""

from __future__ import annotations

from copy import deepcopy
from typing import Any

import torch
from torch import Tensor, nn
from transformers import (
    AutoConfig,
    AutoModelForCausalLM,
    AutoModelForImageTextToText,
    BitsAndBytesConfig,
    PreTrainedConfig,
    PreTrainedModel,
)
from transformers.modeling_layers import GradientCheckpointingLayer
from transformers.models.auto.modeling_auto import MODEL_FOR_CAUSAL_LM_MAPPING, MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING

from gvm_stream.errors import ModelError
from gvm_stream.models.files import base_of, require_cached, split_revision
from gvm_stream.models.quantization import bitsandbytes_arguments, stored_quantization
from gvm_stream.models.quantized_layers import compute_in


def model_config(source: str) -> PreTrainedConfig:
    """Return the configuration of the whole model at `source`."""
    require_cached(source, "the model")
    name, revision = split_revision(base_of(source))
    config: PreTrainedConfig = AutoConfig.from_pretrained(name, revision=revision)
    return config


def load_base(
    source: str,
    dtype: torch.dtype | str,
    weights: dict[str, Tensor] | None = None,
    *,
    quantization: str = "",
    device: torch.device | str = "cpu",
) -> tuple[PreTrainedModel, set[str]]:
    """Load the whole model at `source`, without its adapter, and return it with the names of the weights that it
    lacks. `weights` are used in place of its own, and are never quantised. Errors are those of transformers.

    With a `quantization`, or from a 4-bit checkpoint, the model has 4-bit layers and is loaded straight onto `device`.
    Any other model is in main memory."""
    require_cached(source, "the model", weights=weights is None)
    config = model_config(source)
    options: dict[str, Any] = {}
    if weights is not None:
        vars(config).pop("quantization_config", None)
    elif (stored := stored_quantization(source)) or quantization:
        options["device_map"] = {"": torch.device(device)}
        if not stored:
            options["quantization_config"] = BitsAndBytesConfig(**bitsandbytes_arguments(quantization, "float32"))
    name, revision = split_revision(base_of(source))
    model, info = _class_of(config).from_pretrained(
        name if weights is None else None,
        revision=revision,
        config=config,
        state_dict=weights,
        dtype=dtype,
        attn_implementation=default_attention(config),
        use_kernels=False,  # newer releases would take kernels from the hub, chosen for inference
        output_loading_info=True,
        **options,
    )
    if options:
        compute_in(model, model.dtype)
    return model, set(info["missing_keys"])


def skeleton(config: PreTrainedConfig) -> PreTrainedModel:
    """Return a model on the meta device: its weights have shapes and no values."""
    with torch.device("meta"):
        return random_model(config)


def random_model(config: PreTrainedConfig, **options: object) -> PreTrainedModel:
    """Return a model with newly initialised weights. `options` are those of `from_config`."""
    multimodal = _class_of(config) is MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING.get(type(config), None)
    auto: Any = AutoModelForImageTextToText if multimodal else AutoModelForCausalLM
    model: PreTrainedModel = auto.from_config(deepcopy(config), trust_remote_code=False, **options)
    return model


def load_skeleton(source: str, key: str = "model.path") -> PreTrainedModel:
    """Return the skeleton of the whole model at `source`. Raise ModelError, which names `key`, if there is none."""
    try:
        return skeleton(model_config(source))
    except (OSError, ValueError, KeyError, RuntimeError, ImportError) as error:
        raise ModelError(
            f"{key} = {source!r} is no causal language model that can be loaded: {first_line(error)}"
        ) from error


def text_model(model: PreTrainedModel) -> nn.Module:
    """Return the part of a model that turns tokens into the hidden states for the lm_head."""
    found: nn.Module = model.base_model if model.config.get_text_config() is model.config else model.get_decoder()
    return found


def decoder_layers(model: PreTrainedModel) -> list[nn.Module]:
    """Return the decoder layers of the text model, in order. Where transformers does not mark them, they are the list
    of modules that has their number; if there is none, the result is empty."""
    modules = list(text_model(model).modules())
    if marked := [module for module in modules if isinstance(module, GradientCheckpointingLayer)]:
        return list(marked)
    count = getattr(model.config.get_text_config(), "num_hidden_layers", None)
    return next((list(one) for one in modules if isinstance(one, nn.ModuleList) and len(one) == count), [])


def compute_device(model: nn.Module) -> torch.device:
    """Return the device on which a model computes, which is not that of its parameters if they are offloaded."""
    parameter = next(model.parameters())
    mesh = getattr(parameter, "device_mesh", None)
    if mesh is not None and mesh.device_type == "cuda":
        return torch.device("cuda", torch.cuda.current_device())
    return parameter.device


def has_text_class(config: PreTrainedConfig) -> bool:
    """Return whether `AutoModelForCausalLM` loads only the text model of such a checkpoint."""
    mapping = MODEL_FOR_CAUSAL_LM_MAPPING
    return type(config) in mapping and mapping[type(config)] is not _class_of(config)


def first_line(error: BaseException) -> str:
    lines = str(error).strip().splitlines()
    return lines[0] if lines else type(error).__name__


def _class_of(config: PreTrainedConfig) -> Any:  # noqa: ANN401
    for classes in (MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING, MODEL_FOR_CAUSAL_LM_MAPPING):
        if type(config) in classes and not config.is_encoder_decoder:
            return classes[type(config)]
    raise ValueError(f"transformers has no decoder-only model of the type {config.model_type!r}")


def default_attention(config: PreTrainedConfig) -> str | None:
    """Return the attention implementation, or None for the default. Models with soft-capped attention logits need
    eager attention: SDPA silently ignores the cap, which vLLM applies."""
    return "eager" if getattr(config.get_text_config(), "attn_logit_softcapping", None) else None
