"""Compares the fused kernels of the lm_head with plain autograd, on the real device and with the real vocabulary.

The model of `probe.py` has too few tokens to fill one block of a kernel, and its loss has no entropies. This check also
compiles the very kernels that the run will use.
"""

from __future__ import annotations

import torch
from torch import Tensor

from gvm_stream.config import Config
from gvm_stream.models.logprobs import by_autograd, is_fused, token_logprobs
from gvm_stream.models.plain_logits import Scaling
from gvm_stream.stream.sizing.memory_needs import shape_of

TOKENS, WIDTH = 4, 8
SCALINGS = (Scaling(temperature=1.0, softcap=0.0), Scaling(temperature=0.7, softcap=5.0))
TOLERANCE = 2e-2
"""Error that counts as rounding, relative to the norm of a result."""


def head_difference(source: str, config: Config) -> str:
    """Return how the fused kernels differ from plain autograd, or an empty string, also if they are not used."""
    device = torch.device(config.learner.device)
    if not is_fused(device):
        return ""
    vocabulary = shape_of(source).vocabulary
    for dtype in dict.fromkeys([config.model.dtype, "float32"]):  # updates are measured in float32
        for scaling in SCALINGS:
            if not (error := _error(vocabulary, getattr(torch, dtype), device, scaling)) <= TOLERANCE:
                return f"its results for {vocabulary} logits in {dtype} differ from the plain ones by {error:.1%}"
    return ""


def _error(vocabulary: int, dtype: torch.dtype, device: torch.device, scaling: Scaling) -> float:
    """Return the largest relative error of log-probs, entropies and the gradients of both."""
    generator = torch.Generator().manual_seed(0)
    hidden = torch.randn(TOKENS, WIDTH, generator=generator).to(device, dtype)
    weight = torch.randn(vocabulary, WIDTH, generator=generator).to(device).requires_grad_()
    tokens = torch.randint(vocabulary, (TOKENS, 2), generator=generator).to(device)

    def with_gradients(logprobs: Tensor, entropies: Tensor) -> list[Tensor]:
        gradients = [torch.autograd.grad(one.sum(), weight, retain_graph=True)[0] for one in (logprobs, entropies)]
        return [logprobs.detach(), entropies.detach(), *gradients]

    found = with_gradients(*token_logprobs(hidden, weight, tokens, scaling.temperature, scaling.softcap))
    expected = with_gradients(*by_autograd(hidden, weight, tokens, scaling, TOKENS))
    return float(torch.stack([a.dist(b) / b.norm() for a, b in zip(found, expected, strict=True)]).max())
