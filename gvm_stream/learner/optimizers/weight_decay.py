"""Parameters with and without weight decay."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from torch import nn


def parameter_groups(
    model: nn.Module, weight_decay: float, without: Iterable[int] = frozenset()
) -> list[dict[str, Any]]:
    """Return the trainable parameters, except those whose ids are in `without`, as two groups for an optimiser. Norms,
    biases (all parameters with one dimension) and embeddings, tied or not, have no weight decay."""
    embeddings = {id(module.weight) for module in model.modules() if isinstance(module, nn.Embedding)}
    decaying: list[nn.Parameter] = []
    others: list[nn.Parameter] = []
    for parameter in model.parameters():
        if parameter.requires_grad and id(parameter) not in without:
            (others if parameter.ndim < 2 or id(parameter) in embeddings else decaying).append(parameter)
    return [{"params": decaying, "weight_decay": weight_decay}, {"params": others, "weight_decay": 0.0}]
