"""Computation of logits from a model's last hidden states. The learner does this itself, a few tokens at a time."""

from __future__ import annotations

import inspect
from copy import deepcopy
from typing import Any, NamedTuple

import torch
from torch import Tensor
from transformers import PreTrainedModel

from gvm_stream.models.adapters import NAME


class Head(NamedTuple):
    """The logits are `hidden @ weight.T`, and then `softcap * tanh(logits / softcap)` unless `softcap` is 0."""

    hidden: Tensor
    weight: Tensor
    softcap: float


def head_of(model: PreTrainedModel, states: Tensor) -> Head:
    """Return the lm_head for the last hidden states [N, d]. Its adapter, its bias and the scale of its logits are
    folded into the two factors, differentiably."""
    head: Any = model.get_output_embeddings()
    weight, (scale, softcap) = head.weight, _scale_and_softcap(model)
    if hasattr(head, "lora_B"):
        weight = weight + head.scaling[NAME] * (head.lora_B[NAME].weight @ head.lora_A[NAME].weight)
    if head.bias is not None:
        states, weight = torch.nn.functional.pad(states, (0, 1), value=1.0), torch.cat([weight, head.bias[:, None]], 1)
    return Head(states if scale == 1 else states * scale, weight, softcap)


def capped(logits: Tensor, softcap: float) -> Tensor:
    """Apply a soft cap in place."""
    return logits.div_(softcap).tanh_().mul_(softcap) if softcap else logits


@torch.no_grad()
def head_problem(model: PreTrainedModel) -> str:
    """Return why `head_of` does not give the logits of a model, or an empty string. Of a model without weights, only
    what it does after the lm_head can be seen."""
    if "logits_to_keep" not in inspect.signature(model.forward).parameters:
        return "takes no `logits_to_keep`, which the learner needs to compute the logits of responses only"
    if meta := model.device.type == "meta":  # its layers cannot run
        model = deepcopy(model)
        width = model.get_output_embeddings().weight.shape[1]
        vars(model.base_model)["forward"] = lambda *_, **__: _Output(
            [torch.empty(1, 2, width, device="meta", dtype=model.dtype)]
        )
    head: Any = model.get_output_embeddings()
    ramp = torch.linspace(-50, 50, len(head.weight), device="cpu" if meta else model.device).repeat(1, 2, 1)
    states: list[Tensor] = []
    with (
        model.base_model.register_forward_hook(lambda module, inputs, output: states.append(output[0])),
        head.register_forward_pre_hook(lambda module, inputs: states.append(inputs[0])),
        head.register_forward_hook(lambda module, inputs, output: ramp.clone()),
    ):
        found = model(input_ids=torch.arange(2, device=model.device)[None], use_cache=False).logits
    scale, softcap = _scale_and_softcap(model)
    direct = len(states) == 2 and (meta or torch.allclose(states[0].to(states[1]), states[1], equal_nan=True))
    if direct and found.shape == ramp.shape and torch.allclose(found, capped(ramp * scale, softcap), atol=1e-4):
        return ""
    return "makes its logits by more than an lm_head with a bias, a scale and a soft cap, which the learner supports"


class _Output(list[Tensor]):
    """The output of a text model that has nothing but its last hidden states."""

    def __getattr__(self, name: str) -> Tensor | None:
        return self[0] if name == "last_hidden_state" else None


def _scale_and_softcap(model: PreTrainedModel) -> tuple[float, float]:
    text = vars(model.config.get_text_config())
    scale = (text.get("logit_scale") or text.get("lm_head_multiplier") or 1) / (text.get("logits_scaling") or 1)
    return scale, text.get("final_logit_softcapping") or text.get("logits_soft_cap") or 0.0
