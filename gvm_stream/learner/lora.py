"""Training of an adapter beside frozen weights (LoRA, arXiv 2106.09685), with the peft library.

peft puts the adapter into the layers of the model, so the training loop is the same. The adapter is float32 whatever
the frozen weights are, because bfloat16 would round most steps away. Engines get the weights with the adapter added to
them, and checkpoints are ordinary adapters.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from copy import copy
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import save, save_file
from torch import Tensor
from transformers import PreTrainedModel

from gvm_stream.config import LearnerSection
from gvm_stream.dependencies.installed import install_advice
from gvm_stream.errors import ConfigError
from gvm_stream.models.adapters import (
    NAME,
    PREFIX,
    for_both_classes,
    inject,
    load_adapter,
    plain_name,
    whole,
)
from gvm_stream.models.files import split_revision
from gvm_stream.models.lora_targets import lora_targets
from gvm_stream.stream.weights.adapter_file import CONFIG


def add_adapter(model: PreTrainedModel, learner: LearnerSection, checkpoint: Path | str | None) -> None:
    """Freeze the weights of `model` and add an adapter: that of a checkpoint, or a new one that changes nothing yet.
    Raise ConfigError if peft is not installed or a target would not be trained, and ModelError if the checkpoint does
    not fit."""
    if find_spec("peft") is None:
        raise ConfigError(f"learner.lora_rank needs peft, which is not installed: {install_advice('lora')}")
    from peft import LoraConfig

    before = set(model.modules())
    if checkpoint is not None:
        load_adapter(model, str(checkpoint))
    else:
        targets = lora_targets(model, learner.lora_targets, vision=learner.train_vision_encoder)
        config = LoraConfig(r=learner.lora_rank, lora_alpha=learner.lora_alpha, task_type="CAUSAL_LM", **targets)  # type: ignore[arg-type]
        inject(model, config)
    for module in set(model.modules()) - before:
        module.training = False  # no dropout: the learner must compute what the engines have sampled from


def in_place_of(model: PreTrainedModel, merged: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return `merged` by the names that the weights have in `model`, with an adapter that adds nothing, so that
    `torch.func.functional_call` computes with exactly these weights."""
    own = model.state_dict()
    nothing = {name: torch.zeros_like(tensor) for name, tensor in own.items() if ".lora_" in name}
    return nothing | {name: merged[plain_name(name)] for name in own if plain_name(name) in merged}


def adapter_weights(model: PreTrainedModel) -> dict[str, Tensor]:
    """Return whole copies of the adapter's own weights in main memory, by the names that peft gives them in files. All
    ranks must call this."""
    return {
        PREFIX + name.replace(f".{NAME}", ""): whole(tensor).to("cpu", copy=True).contiguous()
        for name, tensor in model.state_dict().items()
        if ".lora_" in name
    }


def save_adapter(model: PreTrainedModel, folder: Path, weights: dict[str, Tensor], base: str) -> None:
    """Write a checkpoint of the adapter, which peft and transformers can load beside the model `base`."""
    config: Any = copy(model.peft_config[NAME])
    config.base_model_name_or_path, config.revision = split_revision(base)
    config.inference_mode = True
    config.save_pretrained(folder)
    save_file(for_both_classes(model, weights), folder / "adapter_model.safetensors", metadata={"format": "pt"})


def adapter_file(model: PreTrainedModel, weights: dict[str, Tensor]) -> bytes:
    """Return the adapter with these weights as one file, for `weights.merger`."""
    config: Any = model.peft_config[NAME]
    unnamed = {"base_model_name_or_path": None, "revision": None}  # a resume sets them, which would change the checksum
    return save(weights, {CONFIG: json.dumps(config.to_dict() | unnamed, default=sorted)})
