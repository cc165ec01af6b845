"""Plant bad rows among 1,000, train with the defaults, and count them among the first rows of `gvm-stream prompts`.

python -m benchmarks.quality.bad_rows [--tasks arithmetic dots] [--seeds 3]
"""

from __future__ import annotations

import argparse
import json
import random
from base64 import b64encode
from collections import Counter
from pathlib import Path
from tempfile import TemporaryDirectory

import gvm_stream
from examples.dots.make import MOST, QUESTION, draw
from gvm_stream.commands.prompt_rows import read_prompt_rows

EXAMPLES = Path(__file__).parents[2] / "examples"
ROWS, WRONG, UNLEARNABLE, ROLLOUTS, SHOWN = 1000, 30, 50, 8, 20
BATCH = 64
"""Number of rollouts in a batch of `train`."""

Row = dict[str, object]


def correct(response: str, answer: str) -> float:
    return float(response.split("####")[-1] == answer)


def arithmetic(rng: random.Random) -> tuple[list[Row], list[Row], dict[str, object]]:
    """Return usual rows, unlearnable ones, and the arguments of `train`. The model has never seen a division."""
    rows = [json.loads(line) for line in (EXAMPLES / "arithmetic" / "train.jsonl").read_text().splitlines()]
    pairs = rng.sample([(a, b) for a in range(11, 60) for b in range(3, 10)], UNLEARNABLE)
    divisions: list[Row] = [{"prompt": f"{a * b}/{b}=", "answer": str(a), "level": 1} for a, b in pairs]
    return rng.sample(rows, ROWS - UNLEARNABLE), divisions, {"reward": correct, "max_tokens": 80}


def dots(rng: random.Random) -> tuple[list[Row], list[Row], dict[str, object]]:
    """The unlearnable rows ask what the picture does not show, and the model answers them with its count."""
    pictures: dict[bytes, int] = {}
    while len(pictures) < ROWS:
        count = 1 + len(pictures) % MOST
        pictures[draw(count, rng)] = count
    rows: list[Row] = [
        {"prompt": QUESTION, "answer": str(count), "image": f"data:image/png;base64,{b64encode(file).decode()}"}
        for file, count in pictures.items()
    ]
    others = [row | {"prompt": "How old?", "answer": str(rng.randrange(70, 100))} for row in rows[:UNLEARNABLE]]
    return rows[UNLEARNABLE:], others, {"reward": "exact", "max_tokens": 4}


TASKS = {"arithmetic": arithmetic, "dots": dots}


def first_suspects(task: str, seed: int) -> tuple[Counter[str], float]:
    """Return the kinds of the first suspects, and the rollouts for each prompt."""
    usual, unlearnable, arguments = TASKS[task](rng := random.Random(seed))
    wrong = [row | {"answer": str(int(str(row["answer"])) + rng.choice((-1, 1, 2, 10)))} for row in usual[:WRONG]]
    kinds = {"wrong gold": wrong, "unlearnable": unlearnable, "sound": usual[WRONG:]}
    rng.shuffle(rows := [(kind, row) for kind, own in kinds.items() for row in own])
    with TemporaryDirectory() as folder:
        result = gvm_stream.train(
            str(EXAMPLES / task / "model"),
            [row for _, row in rows],
            steps=ROLLOUTS * ROWS // BATCH,
            seed=seed,
            heldout_share=0,
            output_dir=f"{folder}/run",
            config={"metrics.port": 0},
            **arguments,
        )
        listed = read_prompt_rows(result.run_dir)
    first = Counter(rows[int(row.id.rpartition("-")[2]) - 1][0] for row in listed[:SHOWN])
    return first, result.report["history"]["steps"][-1]["rollouts"] / ROWS


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=[*TASKS])
    parser.add_argument("--seeds", type=int, default=3)
    options = parser.parse_args()
    found = {(task, seed): first_suspects(task, seed) for task in options.tasks for seed in range(options.seeds)}
    for (task, seed), (first, rollouts) in found.items():
        print(f"{task}, seed {seed}, {rollouts:.1f} rollouts a prompt: the first {SHOWN} are {dict(first)}")
