"""Prefill budget of one engine step. The budget is work and not time, so that the seed decides the samples."""

from __future__ import annotations

CPU_PRODUCTS, GPU_PRODUCTS = 1 << 36, 1 << 47
"""Multiplications by a weight in the prefill of one step."""
MIN_TOKENS = 256
"""Number of tokens below which a pass spends much of its time reading the weights."""


def step_tokens(parameters: int, device: str) -> int:
    """Return the number of prompt tokens for one step of a model of this size, on this type of device."""
    return max(MIN_TOKENS, (CPU_PRODUCTS if device == "cpu" else GPU_PRODUCTS) // parameters)
