"""AdamW with its state allocated at creation."""

from __future__ import annotations

from collections.abc import Iterable

import torch
from torch import nn

from gvm_stream.config import LearnerSection
from gvm_stream.learner.optimizers.weight_decay import parameter_groups


def make_optimizer(
    model: nn.Module, learner: LearnerSection, without: Iterable[int] = frozenset()
) -> torch.optim.AdamW:
    """Create a fused AdamW for the trainable parameters, except those whose ids are in `without`.

    The moments are allocated at once. A lack of memory therefore shows at the start, and checkpoints of all steps hold
    the same tensors.
    """
    groups = parameter_groups(model, learner.weight_decay, without)
    optimizer = torch.optim.AdamW(groups, lr=learner.base_lr, betas=learner.betas, fused=True)
    for parameter in [parameter for group in groups for parameter in group["params"]]:
        optimizer.state[parameter] = {
            "step": torch.zeros((), dtype=torch.float32, device=parameter.device),
            "exp_avg": torch.zeros_like(parameter, requires_grad=False),
            "exp_avg_sq": torch.zeros_like(parameter, requires_grad=False),
        }
    return optimizer
