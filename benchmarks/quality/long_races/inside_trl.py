"""TRL's `GRPOTrainer` with and without `allocation="adaptive"`, at the rate that is best without it.

python -m benchmarks.quality.long_races.inside_trl KEEP/results.jsonl > QUEUE
python -m benchmarks.quality.long_races.inside_trl KEEP/results.jsonl --table

Rates are compared on a tuning seed. The queue has the other runs once those results exist.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator
from pathlib import Path

from benchmarks.quality.long_races.results import Runs, interval, lead, mean, read
from benchmarks.quality.long_races.table import GPU, markdown, on_gpu
from benchmarks.quality.long_races.trial import SEEDS, Trial

RULE = ' allocation="adaptive"'
TUNING = {"noisy_dead": (300_000, "2e-4 4e-4 8e-4 1.6e-3"), "spans": (16_000, "1.5e-5 3e-5 6e-5 1.2e-4")}
"""Budget and learning rates for each model."""
RACES = (
    (
        "noisy_dead",
        {
            "TRL": ("noisy_dead", 300_000, ""),
            "with the rule": ("noisy_dead", 200_000, RULE),
            "TRL without the dead prompts": ("noisy_alive", 200_000, ""),
        },
    ),
    ("noisy_dead", {"TRL": ("noisy", 200_000, ""), "with the rule": ("noisy", 200_000, RULE)}),
    ("spans", {"TRL": ("spans", 16_000, ""), "with the rule": ("spans", 16_000, RULE)}),
)
"""The task on which the rate is tuned, and the task, budget and further keys of each arm. The first is the baseline."""


def arm(rate: str, keys: str = "") -> str:
    return f"trl num_generations=8 learning_rate={rate}{keys}"


class Results:
    def __init__(self, path: Path) -> None:
        self._arms = read(path) if path.exists() else {}

    def best_rate(self, task: str) -> str | None:
        tokens, rates = TUNING[task]
        runs = {rate: self._arms.get((task, "tuning", tokens, arm(rate))) for rate in rates.split()}
        return max(runs, key=lambda rate: mean(runs[rate], "greedy")) if all(runs.values()) else None

    def queue(self) -> Iterator[Trial]:
        for task, (tokens, rates) in TUNING.items():
            yield from (Trial(task, 1, tokens, arm(rate)) for rate in rates.split())
        for seed in SEEDS:
            for tuned, arms in RACES:
                if rate := self.best_rate(tuned):
                    yield from (Trial(task, seed, tokens, arm(rate, keys)) for task, tokens, keys in arms.values())

    def table(self) -> str:
        def row(task: str, name: str, runs: Runs, baseline: Runs) -> list[str]:
            costs = f"{mean(runs, 'tokens') / 1000:.0f}", f"{mean(runs, 'seconds'):.0f}", on_gpu(runs)
            share = f"{100 * own:.1f} %" if (own := mean(runs, "allocator_share")) else ""
            greedy = interval([run["greedy"] for run in runs.values()])
            return [task, name, str(len(runs)), *costs, share, greedy, "" if runs is baseline else lead(runs, baseline)]

        rows = []
        for tuned, arms in RACES:
            rate = self.best_rate(tuned) or ""
            found = [self._arms.get((task, "proof", n, arm(rate, keys))) for task, n, keys in arms.values()]
            rows += [row(arms["TRL"][0], name, runs, found[0]) for name, runs in zip(arms, found, strict=True) if runs]
        costs = "Thousand tokens", "CPU seconds", GPU, "Allocator's time"
        return markdown(("Task", "Arm", "Seeds", *costs, "Greedy", "Lead over TRL"), rows)


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("results", type=Path)
    arguments.add_argument("--table", action="store_true", help="print the table instead of the queue")
    options = arguments.parse_args()
    results = Results(options.results)
    print(*([results.table()] if options.table else results.queue()), sep="\n")


if __name__ == "__main__":
    main()
