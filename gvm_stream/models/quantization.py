"""The 4-bit format of a model's frozen weights (QLoRA, arXiv 2305.14314), without torch or transformers.

A *quantization* is a value of `model.quantization`. The layers themselves are in `quantized_layers`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Literal, get_args

from gvm_stream.errors import ConfigError
from gvm_stream.models.files import RECORD, is_adapter, read_settings, text_settings

Quantization = Literal["", "nf4", "nf4-double", "fp4", "fp4-double"]


def quantization_name(settings: Mapping[str, Any], what: str) -> str:
    """Return the quantization that a `quantization_config` of transformers stands for, given as a dictionary. Raise
    ConfigError, which names the model as `what`, if it cannot be trained on."""
    method = settings.get("quant_method", "bitsandbytes")
    name = str(settings.get("bnb_4bit_quant_type", "fp4")) + "-double" * bool(settings.get("bnb_4bit_use_double_quant"))
    if method == "bitsandbytes" and settings.get("load_in_4bit") and name in get_args(Quantization):
        return name
    found = "8 bits of bitsandbytes" if settings.get("load_in_8bit") else getattr(method, "value", method)
    raise ConfigError(
        f"{what} is quantised with {found}; expected 4 bits of bitsandbytes, or the model that it was made from with "
        'model.quantization = "nf4"'
    )


def stored_quantization(source: str, key: str = "") -> str:
    """Return the quantization of the files of a model, or of an adapter's base model. A format that cannot be trained
    on counts as none, since an engine may still evaluate it; given a `key` to name, it raises ConfigError."""
    settings = text_settings(source).get("quantization_config")
    return (
        quantization_name(settings, f"{key} = {source!r}") if settings and (key or settings.get("load_in_4bit")) else ""
    )


def trained_on(source: str) -> tuple[str, str]:
    """Return the quantization and the dtype of the base model on which gvm-stream has trained the adapter at `source`.
    Both are empty if that was not quantised, and for any other model."""
    settings = read_settings(source, RECORD).get("base_quantization_config") if is_adapter(source) else None
    return (quantization_name(settings, repr(source)), settings["bnb_4bit_compute_dtype"]) if settings else ("", "")


def bitsandbytes_arguments(quantization: str, dtype: str) -> dict[str, Any]:
    """Return the arguments of `BitsAndBytesConfig` for a model that computes in `dtype`."""
    kind, _, double = quantization.partition("-")
    return {
        "load_in_4bit": True,
        "bnb_4bit_quant_type": kind,
        "bnb_4bit_use_double_quant": bool(double),
        "bnb_4bit_compute_dtype": dtype,
    }


def bytes_per_weight(quantization: str) -> float:
    """Return the size of a quantised weight with its share of the scales. 64 weights have a scale of four bytes; with
    double quantisation it has one byte, and 256 scales have another of four."""
    return 0.5 + (1 + 4 / 256 if quantization.endswith("-double") else 4) / 64
