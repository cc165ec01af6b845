"""A model and a tokenizer that a script has loaded: how other processes get them, and how the trained weights return.

TRL trains the object itself, so a script goes on to generate with it or to save it.
"""

from __future__ import annotations

import copy
import json
import weakref
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

import torch
import xxhash
from transformers import BitsAndBytesConfig, GenerationConfig, PreTrainedModel
from transformers.utils.logging import disable_progress_bar, enable_progress_bar, is_progress_bar_enabled

from gvm_stream.api.arguments import Findings
from gvm_stream.api.object_state import has_own_code, lost_in_copy, model_settings, settings_checksum, tokenizer_rules
from gvm_stream.api.trl_notes import NOTES
from gvm_stream.errors import ConfigError, ModelError
from gvm_stream.models.adapters import plain_name
from gvm_stream.models.files import ADAPTER, is_adapter, with_revision
from gvm_stream.models.loading import load_base
from gvm_stream.models.quantization import bitsandbytes_arguments, quantization_name, stored_quantization
from gvm_stream.models.quantized_layers import quantized_layers
from gvm_stream.models.stochastic_rounding import as_evaluated, rounded
from gvm_stream.models.tokens import load_tokenizer
from gvm_stream.models.vision.processor import MODEL_TYPES, load_processor


class Origin(NamedTuple):
    """Source from which the script's model object can be loaded."""

    source: str
    lora: object = None
    """The `LoraConfig` of an adapter that the object has, and that changes nothing yet."""


_trained: weakref.WeakKeyDictionary[torch.nn.Module, tuple[Origin, str]] = weakref.WeakKeyDictionary()
"""The objects that a run has updated, with where that run began and the checksum of the weights after it."""


@contextmanager
def _no_progress_bars() -> Iterator[None]:
    """Hide the progress bars of transformers for loads and copies that the script has not asked for."""
    enabled = is_progress_bar_enabled()
    disable_progress_bar()
    try:
        yield
    finally:
        if enabled:
            enable_progress_bar()


@_no_progress_bars()
def origin_of(
    model: Any,  # noqa: ANN401
    tokenizer: Any,  # noqa: ANN401
    staging: Path,
    *,
    resume: bool,
    adapted: bool = False,
    findings: Findings | None = None,
) -> Origin:
    """Return the name of the model if its weights, settings and tokenizer are still those, or else that of a copy in
    `staging`. Raise ConfigError for a model that cannot be trained: as a whole, or with an adapter if it is to be
    `adapted`."""
    base, findings = _base(model), findings or Findings()
    if _base(base) is not base:
        raise ConfigError("model is a PeftModel around another; expected the inner one merged by merge_and_unload()")
    if not isinstance(base, PreTrainedModel):
        raise ConfigError(
            f"model is of type {type(model).__name__}, expected its folder, its hub name or a model of transformers"
        )
    if resume and model in _trained and _trained[model][1] == weights_checksum(model):
        return _trained[model][0]
    name, adapters = str(base.name_or_path), list(getattr(model, "peft_config", {}).values())
    source = str(Path(name).absolute()) if name and Path(name).exists() else name
    _require_trainable(base, adapted=adapted or bool(adapters))
    if has_own_code(base):
        findings.notes.append(NOTES["code"])
    weights = {plain_name(key): value for key, value in base.state_dict().items() if ".lora_" not in key}
    stored = _stored_settings(base, weights, source)
    torch.cuda.empty_cache()
    same_weights = stored is not None and not (tokenizer is not None and _other_tokens(tokenizer, source))
    if adapters:
        _require_separable(model, weights, same_weights=same_weights)
    trained = any(value.any() for key, value in base.state_dict().items() if ".lora_B" in key)
    path, suffix = source, ""
    if not same_weights or stored != model_settings(base) or _other_rules(tokenizer, source):
        suffix = f"-{settings_checksum(base, tokenizer)}"
        path = str(staging / f"model-{_checksum(weights)}{suffix}")
        _save_base(base, weights if adapters else None, path)
        _save_tokenizer(base, tokenizer, source, path)
        findings.notes += lost_in_copy(base, tokenizer, path)
    if not trained:
        return Origin(path, next(iter(adapters), None))
    options = {"save_embedding_layers": False} if suffix else {}  # the copy has them, resized or not
    model.save_pretrained(folder := str(staging / f"model-{weights_checksum(model)}{suffix}"), **options)
    _save_tokenizer(base, tokenizer, source, folder)
    if suffix:  # the copy is found beside the adapter, wherever both are moved
        file, of_base = Path(folder) / ADAPTER, {"base_model_name_or_path": Path(path).name, "revision": None}
        file.write_text(json.dumps(json.loads(file.read_bytes()) | of_base))
    return Origin(folder)


def with_tokenizer(path: str, revision: str, tokenizer: Any, staging: Path, findings: Findings) -> str:  # noqa: ANN401
    """Return the name of a model, or that of a copy in `staging` if the script has changed how its tokenizer works."""
    source = with_revision(path, revision)
    if not _other_rules(tokenizer, source):
        return path
    if load_tokenizer(source).get_vocab() != getattr(tokenizer, "tokenizer", tokenizer).get_vocab():
        findings.refuse(f"processing_class has other tokens than {path!r}; expected the model as an object then")
        return path
    if revision or is_adapter(source):
        findings.ignore("the changes to processing_class", "with a revision or an adapter, they need a loaded model")
        return path
    model, _ = load_base(source, "auto")
    folder = str(staging / f"model-{weights_checksum(model)}-{settings_checksum(model, tokenizer)}")
    _save_base(model, None, folder)
    _save_tokenizer(model, tokenizer, source, folder)
    findings.notes += lost_in_copy(model, tokenizer, folder)
    return folder


def _require_trainable(base: PreTrainedModel, *, adapted: bool) -> None:
    if quantization := base.config.to_dict().get("quantization_config"):
        quantization_name(quantization, "model")
        if not adapted:
            raise ConfigError("model has weights in 4 bits, which stay frozen; expected a peft_config or a lora_rank")
    frozen = [key for key, parameter in base.named_parameters() if not parameter.requires_grad]
    if base.config.model_type in MODEL_TYPES:  # the vision encoder is frozen here, too
        text = {*base.get_decoder().parameters(), *base.get_output_embeddings().parameters()}
        frozen = [key for key in frozen if base.get_parameter(key) in text]
    if frozen and not adapted:
        raise ConfigError(
            f"model has {len(frozen)} frozen parameters, such as {frozen[0]}, and the learner trains all; expected "
            "none, or a peft_config for the layers that are to change"
        )


def _require_separable(model: Any, weights: dict[str, torch.Tensor], *, same_weights: bool) -> None:  # noqa: ANN401
    """Raise ConfigError unless the model is its base `weights` with one adapter on top of them."""
    (name, adapter), *others = model.peft_config.items()
    layers = [module for module in model.modules() if hasattr(module, "base_layer")]
    inactive = any(getattr(layer, "merged", False) or getattr(layer, "disable_adapters", False) for layer in layers)
    plain = same_weights or getattr(adapter, "init_lora_weights", None) in (True, False, "gaussian")
    if others or inactive or not plain or any(name in key.split(".") for key in weights):
        raise ConfigError(
            "model has several adapters, or one that is merged, disabled or more than plain LoRA; expected one active "
            "LoRA adapter, or the result of merge_and_unload()"
        )


def _save_base(base: Any, weights: dict[str, torch.Tensor] | None, folder: str) -> None:  # noqa: ANN401
    """Save a model. If it has an adapter, `weights` are the others."""
    with torch.device("meta"):
        saved = copy.copy(base) if weights is None else type(base)(copy.deepcopy(base.config)).to(base.dtype)
    saved.generation_config = base.generation_config
    try:
        saved.generation_config.validate(strict=True)
    except ValueError:  # transformers loads such settings, but does not save them
        saved.generation_config = GenerationConfig(eos_token_id=base.generation_config.eos_token_id)
    saved.save_pretrained(folder, state_dict=weights and dict(weights))


def _save_tokenizer(base: PreTrainedModel, tokenizer: Any, source: str, folder: str) -> None:  # noqa: ANN401
    if base.config.model_type in MODEL_TYPES and not hasattr(tokenizer, "image_processor"):
        with suppress(ModelError):  # a text run needs none
            load_processor(source, {}).save_pretrained(folder)
    (tokenizer or load_tokenizer(source)).save_pretrained(folder)


def _other_tokens(tokenizer: Any, source: str) -> bool:  # noqa: ANN401
    """Return whether a tokenizer has other tokens, or another end token, than that of the model at `source`."""
    own, given = load_tokenizer(source), getattr(tokenizer, "tokenizer", tokenizer)
    return (own.get_vocab(), own.eos_token_id) != (given.get_vocab(), given.eos_token_id)


def _other_rules(tokenizer: object, source: str) -> bool:
    return tokenizer is not None and tokenizer_rules(tokenizer) != tokenizer_rules(load_tokenizer(source))


def own_template(tokenizer: Any, source: str) -> str:  # noqa: ANN401
    """Return the chat template of a tokenizer if the script has changed it, else an empty string."""
    template = getattr(tokenizer, "tokenizer", tokenizer).chat_template
    return template if isinstance(template, str) and template != load_tokenizer(source).chat_template else ""


@_no_progress_bars()
def update(model: Any, origin: Origin, checkpoint: Path, computed_in: str = "float32") -> None:  # noqa: ANN401
    """Give the object the weights or the adapter of a checkpoint of the run that began at `origin`.
    `computed_in` is its `model.dtype`."""
    if not is_adapter(str(checkpoint)):
        base = _base(model)
        trained = type(base).from_pretrained(checkpoint, dtype=torch.float32, use_kernels=False).state_dict()  # mapped
        for key, own in base.state_dict().items():
            master = trained.pop(key)
            own.copy_(as_evaluated(master, rounded(master, getattr(torch, computed_in)), own.cpu(), own.dtype))
    elif getattr(model, "peft_config", None):
        from peft import load_peft_weights, set_peft_model_state_dict

        (name,) = model.peft_config
        dtype = next(factor.dtype for key, factor in model.named_parameters() if ".lora_" in key)
        factors = load_peft_weights(str(checkpoint), device="cpu")
        set_peft_model_state_dict(model, {key: rounded(factor, dtype) for key, factor in factors.items()}, name)
    else:
        model.load_adapter(str(checkpoint))
    _trained[model] = origin, weights_checksum(model)


def _base(model: Any) -> Any:  # noqa: ANN401
    return model.get_base_model() if hasattr(model, "get_base_model") else model


def _stored_settings(model: PreTrainedModel, weights: dict[str, torch.Tensor], source: str) -> object:
    """Return the `model_settings` of the files at `source` if they have these weights, or else None."""
    try:
        loaded = _loaded_again(model, source)
    except (OSError, ValueError, RuntimeError, ModelError):  # it was made in the script
        return None
    stored = loaded.state_dict()
    same = stored.keys() == weights.keys() and all(
        torch.equal(value.to(stored[key]), stored[key]) for key, value in weights.items()
    )
    return model_settings(loaded) if same else None


def quantized_on_loading(model: PreTrainedModel, source: str) -> str:
    """Return the quantization of a model whose files have whole weights, or else an empty string."""
    settings = model.config.to_dict().get("quantization_config")
    return quantization_name(settings, "model") if settings and not stored_quantization(source) else ""


def _loaded_again(model: PreTrainedModel, source: str) -> PreTrainedModel:
    """Return the model that a run would make of the files."""
    layers, options = [*quantized_layers(model).values()], dict[str, Any](dtype=model.dtype)
    if layers and (quantization := quantized_on_loading(model, source)):
        weight = layers[0].weight  # the rounding depends on its device and on the type that it had
        options = {"dtype": weight.quant_state.dtype, "device_map": {"": weight.device}}
        options["quantization_config"] = BitsAndBytesConfig(**bitsandbytes_arguments(quantization, "float32"))
    elif layers:  # bitsandbytes would load to a GPU
        options["device_map"] = "cpu"
    return type(model).from_pretrained(source, use_kernels=False, **options)


def weights_checksum(model: torch.nn.Module) -> str:
    return _checksum(model.state_dict())


def _checksum(weights: dict[str, torch.Tensor]) -> str:
    found = xxhash.xxh3_64()
    for value in weights.values():
        found.update(value.cpu().contiguous().reshape(-1).view(torch.uint8).numpy().data)
    return found.hexdigest()
