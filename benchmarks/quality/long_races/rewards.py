"""The rewards of the small tasks. Every verifier process imports this file, so it must not import torch."""

from __future__ import annotations

import re
import zlib

from examples.arithmetic import chains

GUESS = "guess"
"""The gold answer of a row whose reward is a coin."""


def same_text(response: str, answer: str) -> float:
    return float(response.strip() == answer)


def same_result(response: str, answer: str) -> float:
    return float(chains.is_right(response, answer))


def same_result_or_coin(response: str, answer: str) -> float:
    return float(zlib.crc32(response.encode()) % 2) if answer == GUESS else same_result(response, answer)


def right_steps(response: str, answer: str) -> float:
    """Return the share of the running totals that are right. `answer` has them all, and the result once more."""
    totals, given = answer.split(), re.findall(rf"(?:=|{chains.MARKER})(-?\d+)", response)
    return sum(map(str.__eq__, totals, given)) / max(len(totals), len(given))
