"""Reward models among the rewards of `train`, by name or as objects."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence
from copy import deepcopy
from os import PathLike, fspath
from pathlib import Path
from typing import Any

import xxhash

from gvm_stream.api.arguments import Findings
from gvm_stream.config.verifier import VERIFIER_KINDS
from gvm_stream.errors import ConfigError

FORMAT = "verifier.reward_model.format"


def is_reward_model(part: object) -> bool:
    if isinstance(part, str):
        return part not in VERIFIER_KINDS and ":" not in part and ("/" in part or os.path.isdir(part))
    is_pipeline = type(part).__name__ == "TextClassificationPipeline"
    return isinstance(part, PathLike) or is_pipeline or (hasattr(part, "forward") and hasattr(part, "config"))


def reward_model_path(model: Any, tokenizer: Any, staging: Path) -> str:  # noqa: ANN401
    """Return the name of a reward model, or that of its copy in `staging` if it or its tokenizer is an object."""
    named = isinstance(model, str | PathLike)
    if named and tokenizer is None:
        return str(os.path.abspath(model) if os.path.exists(model) else model)
    from transformers import Pipeline

    from gvm_stream.verify.parts.classifier import forget_reward_models
    from gvm_stream.verify.parts.classifier_files import classifier_tokenizer, load_classifier

    if named:
        forget_reward_models()
        model = load_classifier(fspath(model))
    elif isinstance(model, Pipeline):
        model, tokenizer = model.model, tokenizer or model.tokenizer
    if type(model).__name__ == "OptimizedModule":  # of torch.compile
        (model,) = model.children()
    base = model.get_base_model() if hasattr(model, "get_base_model") else model
    _require_classifier(base)
    try:
        tokenizer = tokenizer or classifier_tokenizer(base.name_or_path)
    except ConfigError as error:
        raise ConfigError(
            f"the reward model has no tokenizer at {base.name_or_path!r}; expected it in reward_processing_classes"
        ) from error
    # The head that an adapter has replaced is random, and another one whenever the script runs.
    weights = {key: value for key, value in base.state_dict().items() if ".original_module." not in key}
    folder = staging / f"reward-{_checksum(weights)}"
    if any(hasattr(module, "base_layer") for module in base.modules()) or model is not base:
        _save_adapted(model, base.config, weights, folder)
    else:
        model.save_pretrained(folder)
    tokenizer.save_pretrained(folder)
    return str(folder)


def trl_format(rewards: Sequence[object], keys: Mapping[str, Any], findings: Findings) -> dict[str, object]:
    """Return the key with which the reward models of a TRL script score as they do there, given the other `keys` of the
    call. Models that TRL could not use in this call keep their usual scores."""
    models = [part for part in rewards if is_reward_model(part)]
    given = {*keys, *(f"verifier.reward_model.{name}" for name in keys.get("verifier.reward_model", ()))}
    if not (models and "verifier.reward_model.paths" in keys) or given & {FORMAT, "verifier.reward_model.label"}:
        return {}
    from gvm_stream.verify.parts.classifier import forget_reward_models
    from gvm_stream.verify.parts.classifier_files import classifier_config

    forget_reward_models()
    for model in models:
        named = isinstance(model, str | PathLike)
        if classifier_config(str(model)).num_labels > 1 if named else not hasattr(model, "config"):
            findings.notes.append(
                "TRL takes no pipeline, and no model with several classes by its name. Reward models therefore score "
                "as docs/rewards.md says, and not by their first logit."
            )
            return {}
    findings.notes.append(
        "Reward models give their first logit for TRL's text, to which no token such as BOS or [CLS] is added; "
        f'{FORMAT} = "auto" uses them as their authors do. Control tokens that a response spells out stay text.'
    )
    return {FORMAT: "trl"}


def _require_classifier(model: object) -> None:
    """Other processes load the class of transformers, so a `forward` of the script's own would be lost."""
    from gvm_stream.verify.parts.classifier_files import OWN_CODE

    kind = type(model)
    standard = getattr(kind, "forward", kind).__module__.startswith("transformers.")
    if not (standard and kind.__name__.endswith("ForSequenceClassification")):
        raise ConfigError(f"reward is a {kind.__module__}.{kind.__name__}; {OWN_CODE}")


def _save_adapted(model: Any, config: Any, weights: Mapping[str, Any], folder: Path) -> None:  # noqa: ANN401
    """Write the active adapter to `folder` and the base model below it. Merging would change the script's object."""
    import peft
    from safetensors.torch import save_file

    status = peft.get_model_status(model) if any(".base_layer." in key for key in weights) else None
    if not status or status.enabled is not True or status.merged_adapters or len(status.active_adapters) != 1:
        raise ConfigError(
            "the reward model does not have exactly one active, unmerged adapter in its layers; expected that, or the "
            "result of merge_and_unload()"
        )
    adapter = deepcopy(model.peft_config[name := status.active_adapters[0]])
    adapter.base_model_name_or_path, adapter.revision = f"{folder.name}/base", None
    if hasattr(adapter, "init_lora_weights"):
        adapter.init_lora_weights = True  # PiSSA and others would change the base weights once more
    adapter.save_pretrained(folder)
    config = deepcopy(config)
    config.architectures = None  # it may be that of the language model from which the classifier was made
    config.save_pretrained(folder / "base")
    own = peft.get_peft_model_state_dict(model, adapter_name=name, save_embedding_layers=False)
    prefix = "" if isinstance(model, peft.PeftModel) else "base_model.model."
    of_adapter = re.compile(rf"\.({'|'.join(map(re.escape, model.peft_config))})(\.|$)")
    files = {
        "adapter_model": {prefix + key: value for key, value in own.items()},
        "base/model": {
            key.replace(".base_layer", ""): one for key, one in weights.items() if not of_adapter.search(key)
        },
    }
    for stem, tensors in files.items():
        copies = {key: value.to("cpu", copy=True).contiguous() for key, value in tensors.items()}
        save_file(copies, folder / f"{stem}.safetensors", {"format": "pt"})


def _checksum(weights: Mapping[str, Any]) -> str:
    import torch

    found = xxhash.xxh3_64()
    for value in weights.values():
        found.update(value.cpu().contiguous().reshape(-1).view(torch.uint8).numpy().data)
    return found.hexdigest()
