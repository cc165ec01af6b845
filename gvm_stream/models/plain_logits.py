"""What is computed from a chunk of logits, in plain torch. `fused_logits.py` has the same two steps as kernels.

Logits [N, V] are as the product with the lm_head leaves them: in its type, and without soft cap and temperature.
"""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch import Tensor

from gvm_stream.models.lm_head import capped

CPU_TILE, GPU_TILE = 1 << 20, 1 << 24
"""Number of logits that have copies in float32 at a time. Those of a CPU stay in its cache."""


class Scaling(NamedTuple):
    temperature: float
    softcap: float

    def of(self, logits: Tensor) -> Tensor:
        """Return the argument of the softmax, in float32. The logits stay as they are."""
        values = capped(logits.to(torch.float32, copy=bool(self.softcap)), self.softcap)
        return values if self.temperature == 1 else values / self.temperature

    def cap_slope(self, values: Tensor) -> Tensor:
        """Return the derivative of the soft cap at the results of `of`. That of tanh is 1 - tanh^2."""
        return (values * (self.temperature / self.softcap)).square_().neg_().add_(1)


class SlopeTerms(NamedTuple):
    """The gradient in the logit of token v is p_v (offset + tilt log p_v), times the slope of the cap. All are float32
    [N, 1]."""

    offsets: Tensor
    tilts: Tensor | None
    """None unless the entropies have a gradient."""
    log_sums: Tensor
    """Logarithms of the softmax's denominators."""


def scores(logits: Tensor, tokens: Tensor, scaling: Scaling) -> tuple[Tensor, Tensor]:
    """Return the log-probs of `tokens` [N, K] and the entropies [N], in float32."""
    logprobs = tokens.new_empty(tokens.shape, dtype=torch.float32)
    entropies = tokens.new_empty(len(tokens), dtype=torch.float32)
    for rows in _tiles(logits):
        of_all = scaling.of(logits[rows]).log_softmax(-1)
        logprobs[rows] = of_all.gather(1, tokens[rows])
        entropies[rows] = -of_all.exp().mul_(of_all).sum(-1)
    return logprobs, entropies


def to_slopes(logits: Tensor, terms: SlopeTerms, scaling: Scaling) -> None:
    """Overwrite the logits with their gradient, which is rounded to their type once."""
    for rows in _tiles(logits):
        values, factors = scaling.of(logits[rows]), terms.offsets[rows]
        if terms.tilts is not None:
            factors = (values - terms.log_sums[rows]).mul_(terms.tilts[rows]).add_(factors)
        if scaling.softcap:
            factors = scaling.cap_slope(values).mul_(factors)
        torch.mul(values.softmax(-1), factors, out=logits[rows])


def _tiles(logits: Tensor) -> list[slice]:
    height = max(1, (CPU_TILE if logits.is_cpu else GPU_TILE) // logits.shape[1])
    return [slice(first, first + height) for first in range(0, len(logits), height)]
