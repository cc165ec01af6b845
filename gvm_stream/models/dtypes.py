"""The values of `model.dtype`, and the models that cannot be computed in float16. This imports no torch."""

from __future__ import annotations

from gvm_stream.models.files import text_settings

DTYPES = ("bfloat16", "float16", "float32")
OVERFLOWING = ("gemma2", "gemma3", "gemma4", "glm4", "gpt_oss", "qwen3_5", "qwen3_moe", "qwen3_next")
"""Beginnings of the model types whose activations or gradients leave the range of float16. They are those that vLLM
0.32 refuses in it (`vllm/config/model.py`), those that Unsloth keeps out of it (`FORCE_FLOAT32`), and Qwen3-Next, which
has the linear attention of Qwen3.5."""


def has_16_bits(dtype: str) -> bool:
    """Return whether passes in this `model.dtype` round the float32 master weights."""
    return dtype in ("bfloat16", "float16")


def overflow_advice(dtype: str) -> str:
    """Return the end of a sentence about a value that is not finite; empty unless the type is a likely cause."""
    if dtype != "float16":
        return ""
    return '; the model may overflow in model.dtype = "float16", and would not in "float32" or "bfloat16"'


def runs_in_float16(source: str) -> bool:
    """Return False if a model is known to overflow in float16. This reads config.json."""
    return not str(text_settings(source).get("model_type")).startswith(OVERFLOWING)
