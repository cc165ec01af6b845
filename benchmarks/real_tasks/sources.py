"""Questions and answers from the original files of two public data sets. benchmarks/README.md says how to get them.

FOLDER/snips has the folders of the seven intents of Snips (Coucke et al., arXiv 1805.10190). FOLDER/svamp/train.csv has
the problems of MAWPS and ASDiv as Patel et al. prepared them (arXiv 2103.07191).
"""

from __future__ import annotations

import csv
import json
import random
import re
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

Row = dict[str, str]
HELD_OUT_PROBLEMS = 300


class Splits(NamedTuple):
    train: list[Row]
    heldout: list[Row]


def slots(folder: Path) -> Splits:
    def rows(intent: str, request: str, values: Row) -> Iterator[Row]:
        for slot, value in values.items():
            question = f'Request: "{request}"\nWhat is the {slot.replace("_", " ")}?'
            yield {"prompt": question, "answer": value, "slot": slot}

    return _from_snips(folder, rows)


def calls(folder: Path) -> Splits:
    def rows(intent: str, request: str, values: Row) -> Iterator[Row]:
        yield {"prompt": request, "answer": json.dumps({"name": intent, "arguments": values}), "intent": intent}

    return _from_snips(folder, rows)


def word_problems(folder: Path) -> Splits:
    """Return the problems whose answer is a whole number."""
    rows = []
    (file,) = _files(folder, "svamp/train.csv")
    with file.open(encoding="utf-8-sig", newline="") as lines:
        for problem in csv.DictReader(lines):
            if (answer := float(problem["Answer"])).is_integer():
                text = _with_numbers(problem["Question"], problem["Numbers"].split())
                rows.append({"prompt": text, "answer": str(int(answer)), "operation": problem["Equation"].split()[0]})
    rows = _shuffled(rows, seed=1)
    count = min(HELD_OUT_PROBLEMS, len(rows) // 2)
    return _apart(rows[count:], rows[:count])


def _with_numbers(question: str, numbers: list[str]) -> str:
    text = re.sub(r"number(\d+)", lambda match: f"{float(numbers[int(match[1])]):g}", question)
    return re.sub(r" ([.,?'])", r"\1", text)


def _from_snips(folder: Path, rows: Callable[[str, str, Row], Iterator[Row]]) -> Splits:
    """Requests that have a slot twice are left out. One of the original files has bytes that are not UTF-8."""

    def read(pattern: str) -> Iterator[Row]:
        for file in _files(folder, pattern):
            ((intent, requests),) = json.loads(file.read_bytes().decode("utf-8-sig", "ignore")).items()
            for parts in (request["data"] for request in requests):
                values = [(part["entity"], part["text"].strip()) for part in parts if "entity" in part]
                if len(dict(values)) == len(values):
                    yield from rows(intent, " ".join("".join(part["text"] for part in parts).split()), dict(values))

    return _apart(read("snips/*/train_*_full.json"), list(read("snips/*/validate_*.json")))


def _files(folder: Path, pattern: str) -> list[Path]:
    if files := sorted(folder.glob(pattern)):
        return files
    raise SystemExit(f"there is no {folder / pattern}; benchmarks/README.md says how to get the files")


def _apart(train: Iterable[Row], heldout: list[Row]) -> Splits:
    taken = {row["prompt"] for row in heldout}
    return Splits(_shuffled(row for row in train if row["prompt"] not in taken), _shuffled(heldout))


def _shuffled(rows: Iterable[Row], seed: int = 0) -> list[Row]:
    """Return one row for each prompt."""
    distinct = list({row["prompt"]: row for row in rows}.values())
    random.Random(seed).shuffle(distinct)
    return distinct
