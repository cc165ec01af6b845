"""The default with SmolLM2 on free text, and the steps that lead from GRPO to the default.

python -m benchmarks.quality.long_races.real_text [--steps] > QUEUE
python -m benchmarks.quality.long_races.real_text [--steps] --table KEEP/results.jsonl
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator
from pathlib import Path
from statistics import fmean

from benchmarks.quality.long_races.instructions import HARD
from benchmarks.quality.long_races.results import Runs, interval, lead, mean, read
from benchmarks.quality.long_races.table import GPU, markdown, on_gpu
from benchmarks.quality.long_races.trial import GRPO, SEEDS, UNTUNED, Trial
from benchmarks.quality.long_races.untuned import UNIFORM

_CALLS = f'{UNTUNED} run.steps=13 model.dtype="bfloat16" learner.micro_batch_tokens=1024'
RACES = {
    "instructions": (50_000, SEEDS[:3], {"grpo": f"{UNTUNED} {GRPO}", "default": UNTUNED}),
    "calls": (0, SEEDS[:2], {"uniform": f"{_CALLS} {UNIFORM}", "default": _CALLS}),
}
"""Budget in tokens, seeds and arms of each task. The first arm is the baseline."""

_UNSCALED = f'{UNTUNED} {GRPO} learner.advantage="rloo" learner.aggregate="seq_sum" learner.max_grad_norm="auto"'
_STEPS = f"{_UNSCALED} learner.mini_batches=4 learner.merge_mini_batches=true"
STEPS = {
    "grpo": f"{UNTUNED} {GRPO}",
    "+ advantages that are not standardised": _UNSCALED,
    "+ up to four optimiser steps": _STEPS,
    "+ groups of two": f"{_STEPS} allocation.rollouts_per_prompt=2",
    "+ the estimated baseline, adaptive sizes": f"{UNTUNED} allocation.options.curriculum=0",
    "+ the curriculum": f'{UNTUNED} allocation.objective="mean"',
    "+ the objective √p: the default": UNTUNED,
    "the default at a lag of 2, always four steps": f"{UNTUNED} allocation.max_lag=2 learner.mini_batches=4",
}
"""Each arm but the last adds one change to the one before."""
STEP_TASKS = {"skills": (30_000, range(1, 7)), "noisy": (250_000, range(1, 4))}
"""Budget and seeds. These are tuning seeds, because the steps serve to choose the default."""


def trials() -> list[Trial]:
    trained = (
        Trial(task, s, n, arm) for task, (n, seeds, arms) in RACES.items() for s in seeds for arm in arms.values()
    )
    return [*(Trial(task, SEEDS[0], 0, "start") for task in RACES), *trained]


def step_trials() -> list[Trial]:
    return [Trial(task, s, n, arm) for task, (n, seeds) in STEP_TASKS.items() for s in seeds for arm in STEPS.values()]


def on_hard_kinds(runs: Runs) -> Runs:
    return {seed: {"greedy": fmean(run["kinds"][kind] for kind in HARD)} for seed, run in runs.items()}


def greedy(runs: Runs) -> str:
    return interval([run["greedy"] for run in runs.values()])


def table(results: Path) -> str:
    def scores(task: str, *arms: Runs) -> list[str]:
        figure = lead if len(arms) == 2 else greedy
        return [figure(*arms), figure(*map(on_hard_kinds, arms)) if task == "instructions" else ""]

    def rows() -> Iterator[list[str]]:
        for task, (tokens, _, arms) in RACES.items():
            start = read(results)[task, "proof", 0, "start"]
            found = {name: read(results)[task, "proof", tokens, arm] for name, arm in arms.items()}
            yield [task, "start", "", "", "", "", *scores(task, start)]
            for name, runs in found.items():
                costs = f"{mean(runs, 'batches'):.0f}", f"{mean(runs, 'seconds'):.0f}", on_gpu(runs)
                yield [task, name, str(len(runs)), *costs, *scores(task, runs)]
            yield [task, "lead of the default", "", "", "", "", *scores(task, *reversed(found.values()))]

    return markdown(("Task", "Arm", "Seeds", "Batches", "CPU seconds", GPU, "Greedy", "Greedy, hard kinds"), rows())


def step_table(results: Path) -> str:
    def row(name: str, arm: str) -> list[str]:
        skills, noisy = (read(results)[task, "tuning", tokens, arm] for task, (tokens, _) in STEP_TASKS.items())
        return [name, greedy(skills), greedy(on_hard_kinds(skills)), greedy(noisy)]

    return markdown(("Arm", "skills", "Its hard kinds", "noisy"), (row(*one) for one in STEPS.items()))


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("--steps", action="store_true", help="take the steps from GRPO to the default")
    arguments.add_argument("--table", type=Path, metavar="RESULTS")
    options = arguments.parse_args()
    queue, tabulate = (step_trials, step_table) if options.steps else (trials, table)
    print(tabulate(options.table) if options.table else "\n".join(map(str, queue())))


if __name__ == "__main__":
    main()
