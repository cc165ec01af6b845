"""The rewards of the small tasks. Every verifier process imports this file, so it must not import torch."""

from __future__ import annotations

from examples.arithmetic import chains


def same_text(response: str, answer: str) -> float:
    return float(response.strip() == answer)


def same_result(response: str, answer: str) -> float:
    return float(chains.is_right(response, answer))
