"""Model arguments with which vLLM computes a model as the learner does."""

from __future__ import annotations

from typing import Any

import torch

from gvm_stream.models.files import (
    base_of,
    is_multimodal,
    max_positions,
    rope_settings,
    split_revision,
    text_settings,
)
from gvm_stream.models.vision.processor import PromptImages
from gvm_stream.producers.engines.vllm.pixels import tile_size
from gvm_stream.producers.engines.vllm.tiles import EXTENSION


def model_arguments(
    source: str, options: dict[str, Any], images: PromptImages | None = None, max_length: int = 0
) -> dict[str, Any]:
    """Return the arguments of `EngineArgs` for the model at `source`, with the user's `options`. Of an adapter, vLLM
    loads the base model. At its start, vLLM encodes the largest image that fits into `max_length` tokens."""
    name, revision = split_revision(base_of(source))
    text = text_settings(source)
    overrides: dict[str, Any] = {}
    defaults: dict[str, Any] = {}
    if rope_settings(text)["rope_type"] == "yarn":  # vLLM takes this number for the length that YaRN extends to
        overrides["max_position_embeddings"] = max_positions(text)
    if text.get("model_type") == "lfm2":  # vLLM reads keys that transformers does not write
        twins = {"conv_dim": "hidden_size", "block_dim": "hidden_size"}
        overrides |= {key: text[twin] for key, twin in twins.items() if key not in text}
        if not torch.cuda.is_available():  # the kernel for CPUs gives wrong results for queries of this model's shape
            defaults["compilation_config"] = {"custom_ops": ["-rotary_embedding"]}
    if overrides and "text_config" in text:
        overrides = {"text_config": overrides}
    if images:
        defaults |= {"mm_device_do_normalize": False, "limit_mm_per_prompt": {"video": 0}}
        # vLLM's own processor only finds the largest input of the encoder, which happens before `set_tile_size`.
        kwargs = images.kwargs_within(max_length) if max_length else images.kwargs
        defaults |= {"worker_extension_cls": EXTENSION} if tile_size(images) else {"mm_processor_kwargs": kwargs}
    return {
        "model": name,
        "revision": revision,
        "language_model_only": is_multimodal(source) and not images,
        **defaults,
        **options,
        "hf_overrides": overrides | options.get("hf_overrides", {}),
    }
