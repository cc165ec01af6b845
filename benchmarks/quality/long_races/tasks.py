"""The tasks of the races. Each row has a `solution` for supervised training, and a `kind`."""

from __future__ import annotations

import random
import zlib
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from benchmarks.common import sources
from benchmarks.common import tasks as real
from benchmarks.common.sources import Row
from examples.arithmetic import chains


class Splits(NamedTuple):
    """No prompt is in two of these."""

    train: list[Row]
    tuning: list[Row]
    proof: list[Row]
    warm_up: list[Row]


class Task(NamedTuple):
    read: Callable[[Path], Splits]
    reward: Callable[[str, str], float]
    max_tokens: int
    keys: dict[str, object]
    """Keys of all its runs."""
    model: str = "EleutherAI/pythia-14m"
    warm_up: tuple[int, float] | None = None
    """Steps and learning rate."""
    pool: int | None = None
    """Number of training prompts; None for all."""

    def splits(self, folder: Path) -> Splits:
        whole = self.read(folder)
        return whole._replace(train=whole.train[: self.pool])


def slots(folder: Path) -> Splits:
    train, heldout = (
        [row | {"kind": row["slot"], "solution": row["answer"]} for row in rows] for rows in SLOTS.rows(folder)
    )
    return Splits(train, heldout[-800:], heldout[:400], [])


def calls(folder: Path) -> Splits:
    train, heldout = (
        [row | {"kind": row["intent"], "solution": row["answer"]} for row in rows] for rows in CALLS.rows(folder)
    )
    return Splits(train, heldout[-128:], heldout[:128], [])


def spans(folder: Path) -> Splits:
    """Return the questions of `slots` without instruction and examples."""
    return _by_request(folder, "{slot}: {request}", "{span}")


def roles(folder: Path) -> Splits:
    """Return the reverse of `spans`: which slot a span of the request fills."""
    return _by_request(folder, "{request}: {span}", "{slot}")


def _by_request(folder: Path, *templates: str) -> Splits:
    """Return rows by the templates of prompt and answer. No request is in two splits."""
    tenths: list[dict[str, Row]] = [{} for _ in range(10)]
    for row in sources.slots(folder).train:
        request = row["prompt"].split("\n")[0].removeprefix("Request: ").strip('"')
        fields = {"request": request, "slot": row["slot"].replace("_", " "), "span": row["answer"]}
        prompt, answer = (template.format_map(fields) for template in templates)
        short = {"prompt": prompt, "answer": answer, "solution": f" {answer}", "kind": row["slot"]}
        tenths[zlib.crc32(request.encode()) % 10][prompt] = short
    tuning, proof, warm_up, *train = ([*rows.values()] for rows in tenths)
    return Splits([row for rows in train for row in rows], tuning[:2400], proof[:2400], warm_up[:2000])


def arithmetic(folder: Path) -> Splits:
    """Return chains like those of `make run`."""

    def rows(split: chains.Split, count: int) -> list[Row]:
        drawn = chains.draw_unique(split, count, random.Random(0))
        return [one.row | {"kind": str(one.level), "solution": chains.correct_demonstration(one)} for one in drawn]

    heldout = rows("heldout", 1600)
    return Splits(rows("train", 3072), heldout[:800], heldout[800:], [])


def as_chat(row: Row) -> object:
    return [{"role": "user", "content": row["prompt"]}] if isinstance(row["prompt"], str) else row["prompt"]


def same_text(response: str, answer: str) -> float:
    return float(response.strip() == answer)


def same_result(response: str, answer: str) -> float:
    return float(chains.is_right(response, answer))


SLOTS, CALLS = real.TASKS["slots"], real.TASKS["calls"]
SMALL = {"producer.slots": 128, "producer.kv_policy": "keep", "allocation.max_lag": 1}
SPANS = Task(spans, same_text, 14, SMALL, warm_up=(200, 5e-4), pool=12_000)
TASKS = {
    "spans": SPANS,
    "few_spans": SPANS._replace(pool=800),
    "roles": Task(roles, same_text, 6, SMALL, warm_up=(55, 5e-4), pool=12_000),
    "arithmetic": Task(arithmetic, same_result, 80, SMALL, str(Path(chains.__file__).with_name("model"))),
    "slots": Task(slots, SLOTS.reward, SLOTS.max_tokens, {}, real.MODEL),
    "calls": Task(calls, CALLS.reward, CALLS.max_tokens, {}, real.MODEL),
}
