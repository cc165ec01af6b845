"""Turns the model of a call into keys, with its tokenizer or processor, `peft_config` and `quantization_config`."""

from __future__ import annotations

import dataclasses
import json
import math
from collections.abc import Mapping
from importlib.util import find_spec
from os import PathLike, fspath
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from gvm_stream.api.arguments import Arguments, Findings, shown
from gvm_stream.config.trl_fields import GrpoArguments
from gvm_stream.errors import ConfigError
from gvm_stream.models.files import is_adapter, text_settings, with_revision
from gvm_stream.models.quantization import quantization_name
from gvm_stream.models.vision.processor import load_processor

if TYPE_CHECKING:
    from gvm_stream.api.model_objects import Origin

TRANSLATED = ("r", "lora_alpha", "use_rslora", "target_modules", "target_parameters")
"""Fields of a `LoraConfig` that become keys."""
SELECTING = ("exclude_modules", "layers_to_transform", "layers_pattern")
"""Further fields by which peft chooses the layers."""
DESCRIPTIVE = (
    *("task_type", "peft_type", "peft_version", "auto_mapping", "base_model_name_or_path", "revision"),
    *("inference_mode", "fan_in_fan_out", "runtime_config"),
)
"""Fields that the learner sets by the model."""
QUANTIZATION = "model.quantization"


class GivenModel(NamedTuple):
    keys: dict[str, object]
    source: str
    """The path or name of the model, with its revision."""
    origin: Origin | None
    """Where the model comes from, if it was given as an object."""


def given_model(
    call: Arguments, own: Mapping[str, object], trl: GrpoArguments, staging: Path, findings: Findings
) -> GivenModel:
    """`own` are the keys that the call names itself. An object that differs from its files is written to `staging`."""
    loading = trl.model_init_kwargs or {}
    revision = str(own.get("model.revision") or loading.get("revision") or "")
    model, tokenizer, lora, origin = call.model, call.tokenizer, call.peft_config, None
    named = isinstance(model, str | PathLike)
    if tokenizer is not None and not hasattr(getattr(tokenizer, "tokenizer", tokenizer), "get_vocab"):
        findings.refuse(f"processing_class is of type {type(tokenizer).__name__}, expected a tokenizer")
        tokenizer = None
    if not named or tokenizer is not None:
        from gvm_stream.api import model_objects  # imports torch
    if named:
        path = str(Path(model).absolute()) if Path(model).exists() else fspath(model)
        if tokenizer is not None:
            path = model_objects.with_tokenizer(path, revision, tokenizer, staging, findings)
    else:
        resume = bool(call.resume or trl.resume_from_checkpoint)
        adapted = "learner.lora_rank" in own or lora is not None
        origin = model_objects.origin_of(model, tokenizer, staging, resume=resume, adapted=adapted, findings=findings)
        path, lora = origin.source, lora or origin.lora

    source, keys = with_revision(path, revision), dict[str, object]({"model.path": path})
    if origin and (loaded_in := model_objects.quantized_on_loading(model, source)):
        keys[QUANTIZATION] = loaded_in
    if tokenizer is not None and (template := model_objects.own_template(tokenizer, source)):
        keys["data.chat_template"] = template
    if lora is not None:
        keys |= _lora_keys(lora, source, findings)
    if QUANTIZATION in keys and (given := own.get(QUANTIZATION, loaded_in)) != loaded_in:
        findings.refuse(f'{QUANTIZATION} = {shown(given)}, and model is loaded in "{loaded_in}"; expected the same')
    quantization = trl.quantization_config or loading.get("quantization_config")
    if quantization and origin:
        findings.ignore("quantization_config", "as in TRL, a loaded model stays as it is")
    elif quantization:
        keys |= _quantization_keys(quantization, source, {**keys, **own}, findings)
    return GivenModel(keys, source, origin)


def processor_keys(given: Any, source: str) -> dict[str, object]:  # noqa: ANN401
    """Return the keys for what the script has changed in the processor of the model at `source`."""
    own = load_processor(source, {})

    def settings(processor: Any) -> dict[str, object]:  # noqa: ANN401
        found = json.loads(processor.image_processor.to_json_string())
        taken = {name: found.get(name) for name in own.image_processor.valid_kwargs.__annotations__}
        return taken | {"image_seq_len": getattr(processor, "image_seq_len", None)}

    usual = settings(own)
    changed = {name: value for name, value in settings(given).items() if value not in (None, usual[name])}
    keys: dict[str, object] = {"data.processor_kwargs": changed} if changed else {}
    return keys | ({"data.chat_template": given.chat_template} if given.chat_template != own.chat_template else {})


def _lora_keys(config: Any, source: str, findings: Findings) -> dict[str, object]:  # noqa: ANN401
    """Return the keys for an adapter on the model at `source`."""
    is_lora = dataclasses.is_dataclass(config) and getattr(config, "peft_type", None) == "LORA"
    if not is_lora:
        findings.refuse(f"peft_config is of type {type(config).__name__}, expected a LoraConfig")
        return {}
    for field in dataclasses.fields(config):
        name, value = field.name, getattr(config, field.name)
        default = field.default if field.default_factory is dataclasses.MISSING else field.default_factory()
        if name in (*TRANSLATED, *SELECTING, *DESCRIPTIVE) or value == default or not (value or default):
            continue
        if name == "lora_dropout":
            findings.ignore(name, "the learner must compute what the engines have sampled from")
        elif (name, value) == ("init_lora_weights", "gaussian"):
            findings.ignore(name, "adapters begin as peft's default has it")
        else:
            findings.refuse(f"peft_config.{name} = {shown(value)} is not supported: only plain LoRA is trained")
    alpha = config.lora_alpha * (math.sqrt(max(config.r, 0)) if config.use_rslora else 1)  # the same scale
    if config.r < 1:
        findings.refuse(f"peft_config.r = {config.r}: expected 1 or more")
    targets = [*_layers(config, source, findings), *sorted(config.target_parameters or ())]
    return {"learner.lora_rank": config.r, "learner.lora_alpha": alpha, "learner.lora_targets": targets}


def _layers(config: Any, source: str, findings: Findings) -> list[str]:  # noqa: ANN401
    """Return the names of the layers that peft would give an adapter."""
    from peft.tuners.tuners_utils import check_target_module_exists
    from peft.utils import TRANSFORMERS_MODELS_TO_LORA_TARGET_MODULES_MAPPING as USUAL

    from gvm_stream.models.loading import load_skeleton

    model = load_skeleton(source)
    layers = [
        name for name, module in model.named_modules() if getattr(getattr(module, "weight", None), "ndim", 0) == 2
    ]
    given, selects = config.target_modules, any(getattr(config, name) not in (None, []) for name in SELECTING)
    if not given:
        kinds = (model.config.model_type, text_settings(source).get("model_type"))
        given = [] if config.target_parameters else next((USUAL[kind] for kind in kinds if kind in USUAL), "all-linear")
    if given in ("all-linear", ["all-linear"], {"all-linear"}):
        if not selects:
            return ["all-linear"]
        ends = (model.get_input_embeddings(), model.get_output_embeddings())
        given = [name for name in layers if model.get_submodule(name) not in ends]
    if isinstance(given, str) or selects:
        chosen = dataclasses.replace(config, target_modules=given)
        found = [name for name in layers if check_target_module_exists(chosen, name)]
    else:
        names = [name for name, _ in model.named_modules()]
        found = [one for one in sorted(given) if any(f".{name}".endswith(f".{one}") for name in names)]
        for absent in sorted({*given} - {*found}):
            findings.ignore(f"target_modules {absent!r}", "the model has no such layer")
    if not found and not config.target_parameters:
        findings.refuse(f"peft_config.target_modules = {shown(given)} names no layer of {type(model).__name__}")
    return found


def _quantization_keys(config: Any, source: str, keys: Mapping[str, object], findings: Findings) -> dict[str, object]:  # noqa: ANN401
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
    findings.notes.append(
        f'A new run has frozen weights in 4 bits ({QUANTIZATION} = "{name}"), computed in model.dtype.'
    )
    return {QUANTIZATION: name}


def _unsupported_reason(source: str, keys: Mapping[str, object]) -> str:
    if QUANTIZATION in keys:
        return f"{QUANTIZATION} is given as well"
    if text_settings(source).get("quantization_config"):
        return "the files of the model are quantised already"
    if not keys.get("learner.lora_rank", is_adapter(source)):
        return "4 bits need a peft_config, so the model is not quantised"
    return "" if find_spec("bitsandbytes") else "4 bits need the extra qlora, so the model is not quantised"
