"""The values of `model.dtype`, and the models that cannot be computed in float16. This imports no torch."""

from __future__ import annotations

from gvm_stream.models.files import text_settings

DTYPES = ("bfloat16", "float16", "float32")
OVERFLOWING = ("gemma2", "gemma3", "gemma4", "glm4", "gpt_oss", "qwen3_5", "qwen3_moe")
"""Beginnings of the model types whose activations or gradients leave the range of float16. They are those that vLLM
0.32 refuses in it (`vllm/config/model.py`), and those that Unsloth keeps out of it (`FORCE_FLOAT32`)."""


def has_16_bits(dtype: str) -> bool:
    """Return whether passes in this `model.dtype` round the float32 master weights."""
    return dtype in ("bfloat16", "float16")


def overflow_advice(dtype: str) -> str:
    """Return the end of a sentence about a value that is not finite; empty unless the type is a likely cause."""
    if dtype != "float16":
        return ""
    return '; the model may overflow in model.dtype = "float16", and would not in "float32" or "bfloat16"'


def runs_in_float16(source: str) -> bool:
    """Return False if a model is known to overflow in float16, or has the linear attention with which Qwen3.5 does.
    This reads config.json."""
    settings = text_settings(source)
    return not str(settings.get("model_type")).startswith(OVERFLOWING) and "linear_key_head_dim" not in settings
