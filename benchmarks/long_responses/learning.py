"""What the lag and the larger batch of long responses cost in learning: greedy accuracy at equal generated tokens.

    python -m benchmarks.long_responses.learning FOLDER KEEP [--tasks NAME ...]

FOLDER has the data of `benchmarks.real_tasks`. KEEP gets the runs, and a repeated command goes on from there.
"""

from __future__ import annotations

import argparse
import json
import sys
from contextlib import redirect_stdout
from pathlib import Path
from statistics import fmean
from typing import Any

import gvm_stream
from benchmarks.long_races.__main__ import warmed_up
from benchmarks.long_races.results import interval
from benchmarks.long_races.tasks import TASKS
from benchmarks.report import free_address
from examples.arithmetic import chains

SEEDS = 3
COMMON = {
    "run.recipe": "recommended",
    "allocation.rollouts_per_prompt": 2,
    "learner.lr": 1e-4,
    "learner.schedule": "linear",
    "learner.warmup_steps": 10,
    "producer.engine": "transformers",
    "producer.slots": 256,
    "eval.temperature": 0,
    "eval.prompts": 800,
    "eval.samples": 1,
    "eval.every_steps": 0,
    "metrics.port": 0,
}
ARMS = ((1, 1, 1), (4, 4, 1), (4, 4, 4), (4, 1, 1), (8, 1, 1))
"""The lag, and the factors on a batch of 64 rollouts and on its optimiser steps."""


def arithmetic(folder: Path, keep: Path) -> tuple[dict[str, Any], int, int]:
    """Return the arguments of `train`, the generated tokens, and the optimiser steps for 64 rollouts."""
    files = Path(chains.__file__).parent
    data = {"data": files / "train_more.jsonl", "eval_data": files / "heldout.jsonl"}
    return {"model": files / "model", "reward": chains.is_right, "max_tokens": 80} | data, 300_000, 2


def spans(folder: Path, keep: Path) -> tuple[dict[str, Any], int, int]:
    task = TASKS["spans"]
    splits = task.read(folder)
    model, data = warmed_up("spans", splits, keep), {"data": splits.train, "eval_data": splits.proof}
    return {"model": model, "reward": task.reward, "max_tokens": task.max_tokens} | data, 40_000, 1


def measure(run: Path, arguments: dict[str, Any], keys: dict[str, Any]) -> dict[str, float]:
    if not (file := run.with_suffix(".json")).exists():
        keys = COMMON | keys | {"stream.address": free_address()}
        with redirect_stdout(sys.stderr):
            result = gvm_stream.train(**arguments, output_dir=run, config=keys)
        file.write_text(json.dumps({"before": result.accuracy_before, "after": result.accuracy_after}))
    steps = json.loads((run / "report.json").read_bytes())["history"]["steps"]
    means = {key: fmean(step["stats"][key] for step in steps) for key in ("mean_lag", "mismatch")}
    return json.loads(file.read_bytes()) | means


def main() -> None:
    tasks = {task.__name__: task for task in (arithmetic, spans)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path)
    parser.add_argument("keep", type=Path)
    parser.add_argument("--tasks", nargs="+", choices=tasks, default=tasks)
    options = parser.parse_args()
    options.keep.mkdir(parents=True, exist_ok=True)
    for name in options.tasks:
        arguments, tokens, steps = tasks[name](options.folder, options.keep)
        for lag, batch, more_steps in ARMS:
            arm = {
                "allocation.max_lag": lag,
                "allocation.carry_over": lag > 1,
                "allocation.prompts_per_step": 32 * batch,
                "learner.mini_batches": steps * more_steps,
                "run.max_generated_tokens": tokens,
            }
            stem = f"{name}-{lag}-{batch}-{more_steps}"
            runs = [measure(options.keep / f"{stem}-{n}", arguments, arm | {"run.seed": n}) for n in range(SEEDS)]
            figures = {key: interval([run[key] for run in runs]) for key in runs[0]}
            print(json.dumps({"task": name} | arm | figures, ensure_ascii=False), flush=True)


if __name__ == "__main__":
    main()
