"""Tensors that get a LoRA adapter, by the names in `learner.lora_targets`."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import Any, Literal, NamedTuple

from torch import nn
from transformers import PreTrainedModel
from transformers.pytorch_utils import Conv1D

from gvm_stream.errors import ConfigError
from gvm_stream.models.adapters import adapted_tensors, is_tied, outside_text
from gvm_stream.models.loading import skeleton, text_model
from gvm_stream.models.vision.encoder import encoder_modules

FUSED = {"gate_up_proj": ("gate_proj", "up_proj")}
"""Matrices of experts that are one tensor in transformers and two in most checkpoints."""


class _Target(NamedTuple):
    name: str
    """Name within the text model, which holds whichever class a multimodal checkpoint is loaded with."""
    full_name: str
    kind: Literal["linear", "experts", "router", "embedding"]

    def matches(self, given: str) -> bool:
        if given == "all-linear":
            return self.kind in ("linear", "experts")
        module, _, last = self.full_name.rpartition(".")
        names = [self.full_name]
        if self.kind in ("experts", "router"):
            names += [module, *(f"{module}.{part}" for part in FUSED.get(last, ()))]
        return any(f".{name}".endswith(f".{given}") for name in names)


def lora_targets(model: PreTrainedModel, names: Sequence[str], *, vision: bool = False) -> dict[str, Any]:
    """Return the arguments of peft's `LoraConfig` for the layers with these names, or for all linear layers and experts
    if there are none; with `vision`, also for all linear layers of the vision encoder. Raise ConfigError for a name
    that would not be trained."""
    targets = list(_targets(model))
    where = f"learner.lora_targets = {list(names)}"
    for name in names:
        found = [target for target in targets if target.matches(name)]
        if not found:
            known = dict.fromkeys(target.name.removesuffix(".weight").rpartition(".")[2] for target in targets)
            raise ConfigError(
                f"{where}: the text model of {type(model).__name__} has no layer {name!r} that takes an adapter; "
                f"expected some of {', '.join(known)}"
            )
        if is_tied(model) and any(target.kind == "embedding" for target in found):
            raise ConfigError(
                f"{where}: {name!r} takes no adapter in this model, whose embedding and lm_head are one tensor; leave "
                "it out, or train all weights with learner.lora_rank = 0"
            )
    chosen = [target for target in targets if any(map(target.matches, names or ["all-linear"]))]
    if vision:
        linear = {module for module in encoder_modules(model).modules() if isinstance(module, nn.Linear)}
        chosen += [_Target(name, name, "linear") for name, module in model.named_modules() if module in linear]
    endings = tuple(f".{target.name}" for target in chosen)
    same_suffix = {name for name, _ in model.named_modules() if name.endswith(endings)} - {t.full_name for t in chosen}
    return {
        "target_modules": [target.name for target in chosen if target.kind in ("linear", "embedding")],
        "target_parameters": [target.name for target in chosen if target.kind in ("experts", "router")] or None,
        "exclude_modules": outside_text(model) if same_suffix else None,
    }


def check_same_targets(model: PreTrainedModel, names: Sequence[str], source: str) -> None:
    """Raise ConfigError if the adapter from `source`, which `model` has, is not on the layers with these names, or is
    on a layer of the text model that would not be trained."""
    targets = {target.full_name.removesuffix(".weight"): target for target in _targets(skeleton(model.config))}
    adapted = {name.removesuffix(".weight") for name in adapted_tensors(model)}
    beside = outside_text(model)
    adapted = {name for name in adapted if not (beside and re.fullmatch(beside, name))}
    if odd := adapted - targets.keys():
        raise ConfigError(
            f"model.path = {source!r} is an adapter on {min(odd)}, where none can be trained; set "
            "learner.lora_rank = 0 to merge it and train all weights"
        )
    if names and adapted != {name for name, target in targets.items() if any(map(target.matches, names))}:
        raise ConfigError(
            f"model.path = {source!r} is an adapter on other layers than learner.lora_targets = {list(names)}, and it "
            "keeps its layers; leave the key out"
        )


def _targets(model: PreTrainedModel) -> Iterator[_Target]:
    """Yield what can take an adapter. Convolutions cannot: models read their weights without calling them."""
    full = {module: name for name, module in model.named_modules()}
    for name, module in text_model(model).named_modules():
        if isinstance(module, nn.Linear | Conv1D):
            yield _Target(name, full[module], "linear")
        elif module is model.get_input_embeddings():
            yield _Target(name, full[module], "embedding")
        else:
            for part, parameter in module.named_parameters(recurse=False):
                if parameter.ndim == 3 and "Experts" in type(module).__name__:
                    yield _Target(f"{name}.{part}", f"{full[module]}.{part}", "experts")
                elif parameter.ndim == 2 and type(module).__name__.endswith("Router"):
                    yield _Target(f"{name}.{part}", f"{full[module]}.{part}", "router")
    head = full[model.get_output_embeddings()]
    yield _Target(head, head, "embedding")
