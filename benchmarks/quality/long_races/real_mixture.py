"""Prompts of `instructions` among six times as many problems of GSM8K, which the model does not solve in 48 tokens."""

from __future__ import annotations

import random
from pathlib import Path

from benchmarks.common.sources import Row
from benchmarks.gpu.race.tasks import gsm8k, last_number
from benchmarks.quality.long_races import instructions

KINDS = "first", "keyword", "keywords", "colour"
"""The constraints that the model learns soonest, so that the control's gain shows within a CPU's budget."""
PROBLEMS_PER_INSTRUCTION = 6


def of_quick_kinds(rows: list[Row]) -> list[Row]:
    return [row for row in rows if row["kind"] in KINDS]


def among_problems(rows: list[Row], folder: Path) -> list[Row]:
    problems = gsm8k(folder, "train")[: PROBLEMS_PER_INSTRUCTION * len(rows)]
    pool = rows + [row | {"kind": "gsm8k"} for row in problems]
    return random.Random(0).sample(pool, len(pool))


def follows_or_solves(response: str, answer: str) -> float:
    is_instruction = answer.split()[0] in KINDS
    return (instructions.follows if is_instruction else last_number)(response, answer)
