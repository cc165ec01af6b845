"""Compares the fused rounding of the weights with the plain one, on the real device."""

from __future__ import annotations

import torch

from gvm_stream.config import Config
from gvm_stream.learner.precision.rounded_weights import is_fused, rounding
from gvm_stream.models.dtypes import has_16_bits
from gvm_stream.models.stochastic_rounding import rounded

SHAPES = ((300, 70), (5,), (3, 2, 9001))


def rounding_difference(config: Config) -> str:
    """Return how the fused kernel differs from plain rounding, or an empty string, also if it is not used."""
    device, dtype = torch.device(config.learner.device), getattr(torch, config.model.dtype)
    if not is_fused(device) or not has_16_bits(config.model.dtype):
        return ""
    generator = torch.Generator().manual_seed(0)
    masters = [torch.randn(shape, generator=generator).to(device) for shape in SHAPES]
    copies = [torch.zeros_like(master, dtype=dtype) for master in masters]
    rounding(masters, copies)()
    wrong = sum(int((copy != rounded(master, dtype)).sum()) for master, copy in zip(masters, copies, strict=True))
    return f"it rounds {wrong} weights to other numbers than the plain computation" if wrong else ""
