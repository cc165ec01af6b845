"""A small model with random weights that runs through the same code and kernels as a large one."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch

from gvm_stream.models.description import CONFIG, description, write_description
from gvm_stream.models.loading import model_config, random_model

LAYERS = 2
AT_MOST = {
    "vocab_size": 1024,
    "intermediate_size": 1024,
    "moe_intermediate_size": 256,
    "shared_expert_intermediate_size": 256,
    "num_experts": 16,
    "num_local_experts": 16,
    "n_routed_experts": 16,
}
"""Upper limits of the model's dimensions. The heads of attention stay, since kernels and tensor parallelism depend on
them."""


def save_small_model(source: str, folder: Path) -> None:
    """Write a checkpoint with the architecture and the tokenizer of `source`, few layers with one of each kind, and a
    small vocabulary. The weights of `source` are not read."""
    config = model_config(source)
    settings = config.to_dict()
    text = settings.get("text_config") or settings
    _cut_layers(text)
    text |= {key: min(text[key], size) for key, size in AT_MOST.items() if isinstance(text.get(key), int)}
    for part in (settings, text):
        part |= {key: None for key in ("pad_token_id", "bos_token_id") if key in part}
    for tower in filter(None, map(settings.get, ("vision_config", "audio_config"))):
        tower |= {key: 1 for key in ("depth", "num_hidden_layers") if key in tower}
    torch.manual_seed(0)
    model = random_model(type(config).from_dict(settings))
    files = description(source)
    model.save_pretrained(folder)
    write_description({name: content for name, content in files.items() if name != CONFIG}, folder)


def _cut_layers(text: dict[str, Any]) -> None:
    """Keep the first layer of each kind, and the first few, in every list that has an entry for each layer."""
    key = "num_hidden_layers" if "num_hidden_layers" in text else "n_layer"
    count = text.get(key, 0)
    lists = {name: value for name, value in text.items() if isinstance(value, list) and len(value) == count}
    lists = {name: value for name, value in lists.items() if "layer" in name}
    kinds = [str([value[layer] for value in lists.values()]) for layer in range(count)]
    if kept := sorted({*range(min(LAYERS, count)), *map(kinds.index, kinds)}):
        text |= {key: len(kept)} | {name: [value[layer] for layer in kept] for name, value in lists.items()}
