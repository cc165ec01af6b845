"""The untuned call against TRL and against its control, with a real model.

    python -m benchmarks.quality.long_races.savings > QUEUE
    python -m benchmarks.quality.long_races.savings --table KEEP/results.jsonl

The queue begins with the runs that tune TRL's learning rate. Set `TRL_RATE` to the best of them.
"""

from __future__ import annotations

from pathlib import Path

from benchmarks.quality.long_races.command import print_queue_or_tables
from benchmarks.quality.long_races.results import interval, mean, read
from benchmarks.quality.long_races.table import markdown
from benchmarks.quality.long_races.trial import CONTROL, UNTUNED, Trial

TASK, TOKENS = "instructions", 50_000
TUNING_SEED, SEEDS = 1, range(601, 607)
TRL = "trl learning_rate={} steps_per_generation=1"
TRL_RATES, TRL_RATE = ("4e-5", "8e-5", "1.6e-4"), "8e-5"
ARMS = {
    "TRL": (TOKENS, TRL.format(TRL_RATE)),
    "control": (TOKENS, CONTROL),
    "default": (TOKENS, UNTUNED),
    "default, half the tokens": (TOKENS // 2, UNTUNED),
}
"""The budget in generated tokens and the `Trial.arm`, by the arm's name."""


def trials() -> list[Trial]:
    tuning = [Trial(TASK, TUNING_SEED, TOKENS, TRL.format(rate)) for rate in TRL_RATES]
    proof = [Trial(TASK, seed, *arm) for seed in SEEDS for arm in ARMS.values()]
    return [*tuning, Trial(TASK, SEEDS[0], 0, "start"), *proof]


def table(results: Path) -> str:
    """Return the arms that have any runs, since the whole queue takes many hours."""
    found, rows = read(results), []
    for name, arm in {"before training": (0, "start"), **ARMS}.items():
        if runs := found.get((TASK, "proof", *arm)):
            costs = mean(runs, "tokens") / 1000, mean(runs, "seconds") / 60
            greedy = interval([run["greedy"] for run in runs.values()])
            rows.append([name, str(len(runs)), *(f"{cost:.0f}" for cost in costs), greedy])
    return markdown(("Arm", "Seeds", "Thousand generated tokens", "CPU minutes", "Greedy"), rows)


if __name__ == "__main__":
    print_queue_or_tables(__doc__, trials, table)
