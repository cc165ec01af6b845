"""A small model with random weights that runs through the same code and kernels as a large one."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch
from transformers import PreTrainedConfig, PreTrainedModel

from gvm_stream.models.folder_files import CONFIG, description, write_description
from gvm_stream.models.loading import default_attention, model_config, random_model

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
PROBE_AT_MOST = AT_MOST | {"vocab_size": 256, "vocab_size_per_layer_input": 256, "sliding_window": 64}
PROBE_AT_MOST |= {key: 64 for key in (*AT_MOST, "intermediate_size_mlp") if "intermediate" in key}


def save_small_model(source: str, folder: Path) -> None:
    """Write a checkpoint with the architecture and the tokenizer of `source`, few layers with one of each kind, and a
    small vocabulary. The weights of `source` are not read."""
    torch.manual_seed(0)
    model = random_model(_small_config(source, LAYERS, AT_MOST))
    files = description(source)
    model.save_pretrained(folder)
    write_description({name: content for name, content in files.items() if name != CONFIG}, folder)


def probe_model(source: str, attention: str | None = None) -> PreTrainedModel:
    """Return a still smaller model in float32, in which errors of attention show and rounding changes no routes. It is
    the same on every call, and uses up no random numbers."""
    config = _small_config(source, 1, PROBE_AT_MOST, "eos_token_id")
    text: Any = config.get_text_config()
    for part in (config, text):
        part.dtype, part.tie_word_embeddings = torch.float32, False
    text.initializer_range = text.hidden_size**-0.5  # scores of attention then have a spread of about 1
    if experts := max(getattr(text, key, None) or 0 for key in AT_MOST if key.endswith("experts")):
        text.num_experts_per_tok = experts
    with torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(0)
        model = random_model(config, attn_implementation=attention or default_attention(config))
    return torch.nn.Module.train(torch.nn.Module.float(model), False)


def _small_config(source: str, layers: int, at_most: dict[str, int], *tokens: str) -> PreTrainedConfig:
    """`tokens` are further keys of special tokens to leave out, since the vocabulary may end before them."""
    config = model_config(source)
    settings = config.to_dict()
    settings.pop("quantization_config", None)
    text = settings.get("text_config") or settings
    _cut_layers(text, layers)
    text |= {key: min(text[key], size) for key, size in at_most.items() if isinstance(text.get(key), int)}
    for part in (settings, text):
        part |= {key: None for key in ("pad_token_id", "bos_token_id", *tokens) if key in part}
    for tower in filter(None, map(settings.get, ("vision_config", "audio_config"))):
        tower |= {key: 1 for key in ("depth", "num_hidden_layers") if key in tower}
    return type(config).from_dict(settings)


def _cut_layers(text: dict[str, Any], first: int) -> None:
    """Keep the first layer of each kind, and the `first` few, in every list that has an entry for each layer."""
    key = "num_hidden_layers" if "num_hidden_layers" in text else "n_layer"
    count = text.get(key, 0)
    lists = {name: value for name, value in text.items() if isinstance(value, list) and len(value) == count}
    lists = {name: value for name, value in lists.items() if "layer" in name}
    kinds = [str([value[layer] for value in lists.values()]) for layer in range(count)]
    if kept := sorted({*range(min(first, count)), *map(kinds.index, kinds)}):
        text |= {key: len(kept)} | {name: [value[layer] for layer in kept] for name, value in lists.items()}
        if own := text.get("per_layer_config"):
            text["per_layer_config"] = {kept.index(int(n)): one for n, one in own.items() if int(n) in kept}
