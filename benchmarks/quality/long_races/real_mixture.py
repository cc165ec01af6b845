"""The prompts of `instructions` among six times as many problems of GSM8K, which a small model hardly ever solves."""

from __future__ import annotations

import random
from pathlib import Path

from benchmarks.common.sources import Row
from benchmarks.gpu.race.tasks import gsm8k, last_number
from benchmarks.quality.long_races import instructions

PROBLEMS_PER_INSTRUCTION = 6


def training_rows(folder: Path) -> list[Row]:
    problems = [row | {"kind": "gsm8k"} for row in gsm8k(folder, "train")]
    rows = problems + instructions.training_rows()[: len(problems) // PROBLEMS_PER_INSTRUCTION]
    return random.Random(0).sample(rows, len(rows))


def follows_or_solves(response: str, answer: str) -> float:
    is_instruction = answer.split()[0] in instructions.CONSTRAINTS
    return (instructions.follows if is_instruction else last_number)(response, answer)
