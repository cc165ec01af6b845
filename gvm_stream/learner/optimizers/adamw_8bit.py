"""AdamW with moments in 8 bits (arXiv 2110.02861), by the kernel of bitsandbytes."""

from __future__ import annotations

from typing import Any

import torch
from bitsandbytes.functional import create_dynamic_map, optimizer_update_8bit_blockwise
from torch import Tensor, nn
from torch.nn.functional import pad

from gvm_stream.config import LearnerSection
from gvm_stream.learner.optimizers.weight_decay import parameter_groups
from gvm_stream.learner.variance.gradient_noise import local_part
from gvm_stream.stream.sizing.memory_needs import MIN_8BIT_ROW, MOMENT_BLOCK

EPSILON = 1e-8
CHUNK = 1 << 24
"""Number of weights that are updated at a time, which bounds the padded copies."""


class AdamW8bit(torch.optim.Optimizer):
    """The optimiser for the matrices of `model`, except embeddings and those with short rows.

    The class of bitsandbytes takes no sharded parameters, and its blocks run across rows. Here every row is padded to
    whole blocks, so the state is sharded by rows as the weights are, and any number of ranks makes the same steps and
    reads the same checkpoints.
    """

    def __init__(self, model: nn.Module, learner: LearnerSection) -> None:
        group, _ = parameter_groups(model, learner.weight_decay)
        group["params"] = [matrix for matrix in group["params"] if matrix.shape[1:].numel() >= MIN_8BIT_ROW]
        super().__init__([group], {"lr": learner.base_lr, "betas": learner.betas})
        self._codes = create_dynamic_map(signed=True), create_dynamic_map(signed=False)
        for matrix in group["params"]:
            blocks = -(-matrix.shape[1:].numel() // MOMENT_BLOCK)
            self.state[matrix] = {
                "step": torch.tensor(0),
                **{key: _zero_rows(matrix, blocks * MOMENT_BLOCK, torch.uint8) for key in ("state1", "state2")},
                **{key: _zero_rows(matrix, blocks, torch.float32) for key in ("absmax1", "absmax2")},
            }

    @torch.no_grad()
    def step(self) -> None:  # type: ignore[override]
        (group,) = self.param_groups
        for matrix in group["params"]:
            if matrix.grad is not None:
                self._update(local_part(matrix), local_part(matrix.grad), self.state[matrix], group)

    def _update(self, weights: Tensor, gradient: Tensor, state: dict[str, Tensor], group: dict[str, Any]) -> None:
        state["step"] += 1
        self._codes = self._codes[0].to(weights.device), self._codes[1].to(weights.device)
        width = weights.shape[1:].numel()
        padding, count = (0, -width % MOMENT_BLOCK), max(1, CHUNK // width)
        for start in range(0, len(weights), count):
            rows = slice(start, start + count)
            padded = pad(weights[rows].flatten(1), padding).reshape(-1)
            moments: dict[str, Any] = {key: local_part(state[key])[rows].view(-1) for key in state if key != "step"}
            optimizer_update_8bit_blockwise(
                "adam",
                g=pad(gradient[rows].flatten(1), padding).reshape(-1),
                p=padded,
                beta1=group["betas"][0],
                beta2=group["betas"][1],
                beta3=0.0,
                alpha=0.0,
                eps=EPSILON,
                step=int(state["step"]),
                lr=group["lr"],
                qmap1=self._codes[0],
                qmap2=self._codes[1],
                weight_decay=group["weight_decay"],
                **moments,
            )
            weights[rows] = padded.view(-1, width + padding[1])[:, :width].reshape_as(weights[rows])


def _zero_rows(matrix: Tensor, width: int, dtype: torch.dtype) -> Tensor:
    """Return `width` zeros for every row of `matrix`, on the rank and the device of that row."""
    first: tuple[Any, ...] = (slice(None), *[0] * (matrix.ndim - 1))
    column = matrix.detach()[first].unsqueeze(1)
    return torch.zeros_like(column, dtype=dtype).expand(-1, width).contiguous()
