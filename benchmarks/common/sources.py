"""Questions and answers from the original files of Snips (Coucke et al., arXiv 1805.10190).

FOLDER/snips has the folders of its seven intents. benchmarks/README.md says how to get them.
"""

from __future__ import annotations

import json
import random
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

Row = dict[str, str]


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


def _shuffled(rows: Iterable[Row]) -> list[Row]:
    """Return one row for each prompt."""
    distinct = list({row["prompt"]: row for row in rows}.values())
    random.Random(0).shuffle(distinct)
    return distinct


def as_chat(row: Row) -> object:
    return [{"role": "user", "content": row["prompt"]}] if isinstance(row["prompt"], str) else row["prompt"]
