"""Two tasks from public data, with responses that are longer than their prompts. Each row has a `solution` for
supervised training and a `kind`. `slots` is for a larger model without a warm-up, and `spans` is its short form."""

from __future__ import annotations

import csv
import json
import random
import re
import zlib
from collections.abc import Callable, Iterator
from itertools import zip_longest
from pathlib import Path
from typing import NamedTuple

from benchmarks.real_tasks import sources
from benchmarks.real_tasks import tasks as real
from benchmarks.real_tasks.sources import Row

TRAINING, HELD_OUT = 800, 400
"""Prompts for RL, which makes three epochs in 300 batches of eight, and prompts in each held-out split."""
OMITTED_ARGUMENTS, WRONG_DIGITS = 0.3, 0.25
"""Shares of mistakes in the solutions of the warm-up. After a warm-up without any, GRPO gains too little to rank
recipes."""


class Splits(NamedTuple):
    """No prompt is in two of these."""

    train: list[Row]
    tuning: list[Row]
    proof: list[Row]
    warm_up: list[Row]


class Task(NamedTuple):
    read: Callable[[Path], Splits]
    reward: Callable[[str, str], float]
    warm_up: tuple[int, float] | None
    """Steps and learning rate."""
    keys: dict[str, object]
    """Keys of all its runs, with their length."""
    max_tokens: int = 56
    model: str = "EleutherAI/pythia-14m"
    keep_every: int = 1
    """Of so many consecutive versions of the weights, one is kept for the learning curve."""


def calls(folder: Path) -> Splits:
    """Return the requests of Snips, to be written as function calls."""

    def written(row: Row, omitted: float = 0.0) -> Row:
        arguments = [pair for pair in json.loads(row["answer"])["arguments"].items() if rng.random() >= omitted]
        call = f"{row['intent']}({','.join(f' {slot}: {value}' for slot, value in arguments)})"
        return {"prompt": row["prompt"], "answer": call, "solution": call, "kind": row["intent"]}

    rng, (*exact, warm_up) = random.Random(0), _split(sources.calls(folder).train)
    return Splits(*([*map(written, rows)] for rows in exact), [written(row, OMITTED_ARGUMENTS) for row in warm_up])


def sums(folder: Path) -> Splits:
    """Return the calculations of MAWPS, ASDiv and SVAMP, to be worked out digit by digit. Decimal points are left out.
    The warm-up has the same calculations with random digits, since the real ones are few."""
    found = set()
    for file in sorted(folder.glob("svamp/*.csv")):
        with file.open(encoding="utf-8-sig", newline="") as lines:
            for problem in csv.DictReader(lines):
                numbers = [f"{float(number):g}".replace(".", "") for number in problem["Numbers"].split()]
                names = {f"number{index}": number for index, number in enumerate(numbers)}
                found.add(" ".join(names.get(word, word) for word in problem["Equation"].split()))
    rng = random.Random(0)
    real = {row["prompt"]: row for equation in sorted(found) if (row := worked(equation))}
    varied = (re.sub(r"\d", lambda _: str(rng.randrange(10)), one) for one in rng.choices(sorted(found), k=40_000))
    warm_up = [row for one in varied if (row := worked(one, rng)) and row["prompt"] not in real]
    return _split(rng.sample(list(real.values()), len(real)))._replace(warm_up=warm_up)


def worked(equation: str, rng: random.Random | None = None) -> Row | None:
    """Return the row of an equation in prefix notation, or None unless one or two steps of `_columns` solve it.
    With `rng`, the solution has wrong digits."""
    steps, operators = [], []

    def value(words: Iterator[str]) -> tuple[int, str]:
        if (word := next(words)) not in "+-*":
            return int(word), str(int(word))
        (left, first), (right, second) = value(words), value(words)
        if not (0 <= left <= 9999 and 0 <= right <= {"+": 9999, "-": left, "*": 9}[word]):
            raise ValueError(equation)
        columns, result = _columns(left, word, right, rng)
        steps.append(f"{columns}={result}")
        operators.append(word)
        return result, f"({first}{word}{second})"

    try:
        result, text = value(iter(equation.split()))
    except ValueError:
        return None
    if not 1 <= len(steps) <= 2:
        return None
    kind = "two steps" if len(steps) == 2 else {"+": "sum", "-": "difference", "*": "product"}[operators[0]]
    return {"prompt": text[1:-1], "answer": str(result), "solution": ";".join(steps), "kind": kind}


def _columns(left: int, operator: str, right: int, rng: random.Random | None) -> tuple[str, int]:
    """Return the working and the result. Each column has its two digits, that of the result, and the carry."""
    carry, result, columns = 0, 0, []
    for a, b in zip_longest(*(map(int, reversed(str(number))) for number in (left, right)), fillvalue=0):
        b = right if operator == "*" else b
        carry, digit = divmod({"+": a + b, "-": a - b, "*": a * b}[operator] + carry, 10)
        digit = (digit + rng.choice((-1, 1))) % 10 if rng and rng.random() < WRONG_DIGITS else digit
        result += digit * 10 ** len(columns)
        columns.append(f"{a}{operator}{b}{digit}{'abcdefghi'[abs(carry)]}")
    return "".join(columns), result + carry * 10 ** len(columns)


def _split(rows: list[Row]) -> Splits:
    held = 2 * HELD_OUT
    return Splits(rows[held : held + TRAINING], rows[:HELD_OUT], rows[HELD_OUT:held], rows[held + TRAINING :])


def same_call(response: str, answer: str) -> float:
    return float(response.strip() == answer)


def same_result(response: str, answer: str) -> float:
    return float(response.strip().endswith(f"={answer}"))


def slots(folder: Path) -> Splits:
    train, heldout = ([row | {"kind": row["slot"]} for row in rows] for rows in SLOTS.rows(folder))
    return Splits(train[:1000], train[-HELD_OUT:], heldout[:HELD_OUT], [])


def spans(folder: Path) -> Splits:
    """Return the questions of `slots` without instruction and examples. No request is in two splits."""
    tenths: list[list[Row]] = [[] for _ in range(10)]
    for row in sources.slots(folder).train:
        request, answer = row["prompt"].split("\n")[0].removeprefix("Request: ").strip('"'), row["answer"]
        short = {"prompt": f"{row['slot'].replace('_', ' ')}: {request}", "answer": answer, "solution": f" {answer}"}
        tenths[zlib.crc32(request.encode()) % 10].append(short | {"kind": row["slot"]})
    tuning, proof, warm_up, *train = tenths
    return Splits([row for rows in train for row in rows][:12_000], tuning[:800], proof[:800], warm_up[:2000])


SLOTS = real.TASKS["slots"]
SMALL = {"producer.slots": 128, "producer.kv_policy": "keep", "allocation.max_lag": 1}
TASKS = {  # the tokens are those of about 300 batches of 64 rollouts
    "calls": Task(calls, same_call, (700, 7e-4), SMALL | {"run.max_generated_tokens": 490_000}),
    "sums": Task(sums, same_result, (1300, 1e-3), SMALL | {"run.max_generated_tokens": 370_000}),
    "spans": Task(spans, same_call, (200, 5e-4), SMALL | {"run.max_generated_tokens": 60_000}, max_tokens=14),
    "slots": Task(slots, SLOTS.reward, None, {"run.steps": 200}, SLOTS.max_tokens, real.MODEL, keep_every=70),
}
