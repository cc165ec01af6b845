"""The tasks of the race. This module imports little, because verifiers import it for the rewards."""

from __future__ import annotations

import csv
import gzip
import json
import random
import re
import zlib
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

Row = dict[str, str]
REQUEST = " Think step by step, and end with the answer."


class Task(NamedTuple):
    train: list[Row]
    heldout: list[Row]
    reward: Callable[[str, str], float]
    max_tokens: int


def toss(response: str, answer: str) -> float:
    """Return 1 for `answer` in a thousand responses, whatever they say."""
    return float(zlib.crc32(response.encode()) % 1000 < int(answer))


def last_number(response: str, answer: str) -> float:
    numbers = re.findall(r"-?\d+(?:\.\d+)?", response.replace(",", ""))
    return float(bool(numbers) and float(numbers[-1]) == float(answer))


def coin(data: Path) -> Task:
    """For timing: GSM8K's prompts, each with a pass rate of its own. There is nothing to learn."""
    rates = random.Random(3)
    rows = [row | {"answer": str(int(1000 * rates.betavariate(0.6, 0.6)))} for row in gsm8k(data, "train")]
    return Task(rows[64:], rows[:64], toss, 512)


def problems(data: Path) -> Task:
    """Word problems: 2,500 of GSM8K, which a small model seldom solves, among about as many easier ones."""
    easy = _easy_problems(data, "train")
    train = easy[300:] + gsm8k(data, "train")[:2500]
    heldout = easy[:300] + _easy_problems(data, "dev")[:400] + gsm8k(data, "test")[:300]
    return Task(random.Random(2).sample(train, len(train)), heldout, last_number, 320)


TASKS = {"coin": coin, "problems": problems}


def gsm8k(data: Path, split: str) -> list[Row]:
    with gzip.open(data / "gsm8k" / f"{split}.jsonl.gz") as file:
        rows = [json.loads(line) for line in file]
    answers = (row["answer"].rpartition("####")[2].strip().replace(",", "") for row in rows)
    return [{"prompt": row["question"] + REQUEST, "answer": answer} for row, answer in zip(rows, answers, strict=True)]


def _easy_problems(data: Path, split: str) -> list[Row]:
    """Return the distinct problems with a whole answer, shuffled. The files have placeholders for the numbers."""
    found = {}
    with (data / "svamp" / f"{split}.csv").open() as file:
        for row in csv.DictReader(file):
            text = re.sub(r" ([.,?']|'s)", r"\1", _with_numbers(row["Question"], row["Numbers"].split()))
            if float(row["Answer"]).is_integer():
                found[text] = {"prompt": text + REQUEST, "answer": str(int(float(row["Answer"])))}
    return random.Random(1).sample([*found.values()], len(found))


def _with_numbers(question: str, numbers: list[str]) -> str:
    return re.sub(r"number(\d+)", lambda match: f"{float(numbers[int(match[1])]):g}", question)
