"""Translates a `BitsAndBytesConfig` of transformers into `model.quantization`."""

from __future__ import annotations

from collections.abc import Mapping
from importlib.util import find_spec
from typing import Any

from gvm_stream.api.findings import Findings, shown
from gvm_stream.errors import ConfigError
from gvm_stream.models.files import is_adapter, text_settings
from gvm_stream.models.quantization import quantization_name

KEY = "model.quantization"


def quantization_keys(config: Any, source: str, keys: Mapping[str, object], findings: Findings) -> dict[str, object]:  # noqa: ANN401
    """Return the key for a `quantization_config`, given the other `keys` of a call that names its model. One that
    cannot be used is ignored with the reason, since the files then give a model that can be trained."""
    settings = config.to_dict() if hasattr(config, "to_dict") else config
    if not isinstance(settings, Mapping):
        findings.refuse(f"quantization_config = {shown(config)}: expected a BitsAndBytesConfig")
        return {}
    try:
        name, reason = quantization_name(settings, "the model"), _unsupported_reason(source, keys)
    except ConfigError:
        name, reason = "", "only load_in_4bit of bitsandbytes is supported, so the model is not quantised"
    if reason:
        findings.ignore("quantization_config", reason)
        return {}
    if (skipped := settings.get("llm_int8_skip_modules")) is not None and {*skipped} != {"lm_head"}:
        findings.ignore("llm_int8_skip_modules", "they count only in a model that is passed as an object")
    findings.notes.append(f'A new run has frozen weights in 4 bits ({KEY} = "{name}"), computed in model.dtype.')
    return {KEY: name}


def _unsupported_reason(source: str, keys: Mapping[str, object]) -> str:
    if KEY in keys:
        return f"{KEY} is given as well"
    if text_settings(source).get("quantization_config"):
        return "the files of the model are quantised already"
    if not keys.get("learner.lora_rank", is_adapter(source)):
        return "4 bits need a peft_config, so the model is not quantised"
    return "" if find_spec("bitsandbytes") else "4 bits need the extra qlora, so the model is not quantised"
