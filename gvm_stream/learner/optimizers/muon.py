"""Muon for the matrices of the layers."""

from __future__ import annotations

import torch
from torch import nn
from torch.distributed.tensor import DTensor, distribute_tensor
from transformers import PreTrainedModel

from gvm_stream.config import LearnerSection
from gvm_stream.models.adapters import whole


def make_muon(model: nn.Module, learner: LearnerSection) -> torch.optim.Muon:
    """Create Muon for the trainable matrices except embeddings and lm_head, with its momentum allocated at once."""
    outside = {id(module.weight) for module in model.modules() if isinstance(module, nn.Embedding)}
    if isinstance(model, PreTrainedModel) and (head := model.get_output_embeddings()) is not None:
        outside.add(id(head.weight))
    matrices = [p for p in model.parameters() if p.requires_grad and p.ndim == 2 and id(p) not in outside]
    muon = torch.optim.Muon(
        matrices,
        lr=learner.base_muon_lr,
        momentum=learner.muon_momentum,
        weight_decay=learner.weight_decay,
        adjust_lr_fn="original",
    )
    for parameter in matrices:
        muon.state[parameter] = {"momentum_buffer": torch.zeros_like(parameter, requires_grad=False)}
    muon.register_step_pre_hook(_step_thin_matrices)
    return muon


@torch.no_grad()
def _step_thin_matrices(muon: torch.optim.Optimizer, *arguments: object) -> None:
    """Make the step of matrices with fewer rows than there are ranks, on whole copies, and take their gradients away.
    torch cannot divide their update. Gates of shared experts and adapters of a low rank are such."""
    for group in muon.param_groups:
        for matrix in group["params"]:
            if isinstance(matrix, DTensor) and matrix.grad is not None and len(matrix) < matrix.device_mesh.size():
                momentum = muon.state[matrix]["momentum_buffer"]
                copy = nn.Parameter(whole(matrix))
                copy.grad, matrix.grad = whole(matrix.grad), None
                alone = torch.optim.Muon([{**group, "params": [copy]}])
                alone.state[copy] = {"momentum_buffer": whole(momentum)}
                alone.step()  # type: ignore[no-untyped-call]
                for part, new in ((matrix, copy), (momentum, alone.state[copy]["momentum_buffer"])):
                    part.to_local().copy_(distribute_tensor(new.detach(), part.device_mesh, part.placements).to_local())
