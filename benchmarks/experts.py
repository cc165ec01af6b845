"""A small mixture of experts for the arithmetic example's task: the example's model with four copies of every MLP."""

from __future__ import annotations

import shutil
from pathlib import Path

EXPERTS = 4
CHOSEN = 2


def make_experts(dense: Path, folder: Path) -> None:
    """Write the mixture to `folder`, with the tokenizer of the dense model. At first it computes the same as that
    model, whichever experts its routers choose."""
    from gvm_stream.unmatched import hide_unmatched

    hide_unmatched()
    import torch
    from transformers import AutoModelForCausalLM, MixtralConfig, MixtralForCausalLM

    source = AutoModelForCausalLM.from_pretrained(dense)
    config = source.config.to_dict()
    for key in ("architectures", "model_type", "dtype", "transformers_version"):
        config.pop(key, None)
    torch.manual_seed(0)
    # With the usual small weights, the routers would choose among the experts with nearly equal probabilities.
    config |= {"num_local_experts": EXPERTS, "num_experts_per_tok": CHOSEN, "initializer_range": 0.3}
    mixture = MixtralForCausalLM(MixtralConfig(**config))
    own, given = mixture.state_dict(), source.state_dict()
    for name in own.keys() & given.keys():
        own[name].copy_(given[name])
    for layer, copied in zip(mixture.model.layers, source.model.layers, strict=True):
        mlp, experts = copied.mlp, layer.mlp.experts
        with torch.no_grad():
            experts.gate_up_proj.copy_(torch.cat([mlp.gate_proj.weight, mlp.up_proj.weight]).expand(EXPERTS, -1, -1))
            experts.down_proj.copy_(mlp.down_proj.weight.expand(EXPERTS, -1, -1))
    mixture.save_pretrained(folder)
    for file in dense.iterdir():
        if file.suffix != ".safetensors" and not (folder / file.name).exists():
            shutil.copy(file, folder)
