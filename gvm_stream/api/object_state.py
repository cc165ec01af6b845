"""The state of a loaded model and of a tokenizer beside the weights, in a form that can be compared."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

import xxhash

from gvm_stream.api.trl_notes import NOTES, OF_SAMPLER
from gvm_stream.models.tokens import load_tokenizer

INCIDENTAL = frozenset(
    {"_name_or_path", "transformers_version", "architectures", "dtype", "use_cache", "pad_token_id", "pretraining_tp"}
    | {"quantization_config"}  # the weights show it
)
"""Settings that scripts change and that no run depends on. They are not worth a copy of the weights."""
LIBRARIES = ("torch", "transformers", "peft", "bitsandbytes", "accelerate")


def model_settings(model: Any) -> dict[str, object]:  # noqa: ANN401
    generation = {name: getattr(model.generation_config, name, None) for name in ("eos_token_id", *OF_SAMPLER)}
    return {"config": _essential(model.config.to_dict()), "generation": generation}


def tokenizer_rules(processor: Any) -> dict[str, object]:  # noqa: ANN401
    """Return all that decides how a text is encoded and where it ends, apart from the chat template."""
    tokenizer = getattr(processor, "tokenizer", processor)
    backend = getattr(tokenizer, "backend_tokenizer", None)
    rules = json.loads(backend.to_str()) if backend else {"vocabulary": tokenizer.get_vocab()}
    ends = [tokenizer.bos_token_id, tokenizer.eos_token_id]
    return rules | {"padding": None, "truncation": None, "post_processor": tokenizer("a")["input_ids"], "ends": ends}


def settings_checksum(model: Any, tokenizer: Any) -> str:  # noqa: ANN401
    """Return a checksum of the settings. Defaults are left out, since releases of transformers add some."""
    generation, tokens = model_settings(model)["generation"], None
    if tokenizer is not None:
        rules = tokenizer_rules(tokenizer)
        tokens = [rules.get(name) for name in ("added_tokens", "normalizer", "post_processor", "ends")]
    state = [_essential(model.config.to_diff_dict()), generation, tokens]
    return xxhash.xxh32_hexdigest(json.dumps(state, sort_keys=True, default=str).encode())


def lost_in_copy(model: Any, tokenizer: Any, folder: str) -> list[str]:  # noqa: ANN401
    """Return a note if the copy in `folder` loads with other settings than the objects have."""
    pairs = [(_essential(model.config.to_dict()), _essential(type(model.config).from_pretrained(folder).to_dict()))]
    if tokenizer is not None:
        pairs.append((tokenizer_rules(tokenizer), tokenizer_rules(load_tokenizer(folder))))
    plain = json.loads(json.dumps(pairs, default=str))
    lost = [name for own, copied in plain for name in own if own[name] != copied.get(name)]
    return [f"{NOTES['unsaved']} Here that changes {', '.join(lost)}."] if lost else []


def has_own_code(model: Any) -> bool:  # noqa: ANN401
    """Return whether a forward pass runs code that no saved model has."""
    for module in model.modules():
        for code in (module.forward, *module._forward_hooks.values(), *module._forward_pre_hooks.values()):
            if str(getattr(getattr(code, "func", code), "__module__", "")).partition(".")[0] not in LIBRARIES:
                return True
    return False


def _essential(settings: Mapping[Any, object]) -> dict[str, object]:
    return {
        str(key): _essential(value) if isinstance(value, Mapping) else value
        for key, value in settings.items()
        if key not in INCIDENTAL
    }
