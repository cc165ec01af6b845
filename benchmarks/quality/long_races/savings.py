"""The untuned call against TRL and against its control, with a real model.

    python -m benchmarks.quality.long_races.savings > QUEUE
    python -m benchmarks.quality.long_races.savings --table KEEP/results.jsonl

The queue begins with the runs that tune TRL's learning rate. Set `TRL_RATE` to the best of them.
"""

from __future__ import annotations

from pathlib import Path

from benchmarks.quality.long_races.command import print_queue_or_tables
from benchmarks.quality.long_races.own_gain import TRAINING_COSTS, priced
from benchmarks.quality.long_races.results import interval, lead, mean, read, saving, with_checkpoints
from benchmarks.quality.long_races.table import markdown, ratio
from benchmarks.quality.long_races.trial import CONTROL, UNTUNED, Trial

TASK, TOKENS = "instructions", 50_000
TUNING_SEED, SEEDS = 1, range(601, 607)
TRL_SEEDS = SEEDS[:3]
TRL = "trl learning_rate={} steps_per_generation=1"
TRL_RATES, TRL_RATE = ("4e-5", "8e-5", "1.6e-4"), "8e-5"
ARMS = {
    "TRL": TRL.format(TRL_RATE),
    "control": CONTROL,
    "default": f"{UNTUNED} learner.checkpoint_every=20 learner.keep_checkpoints=0",
}
"""Each `Trial.arm` by its name. The default's checkpoint is evaluated too, at about two thirds of its run."""


def trials() -> list[Trial]:
    tuning = [Trial(TASK, TUNING_SEED, TOKENS, TRL.format(rate)) for rate in TRL_RATES]
    proof = [
        Trial(TASK, seed, TOKENS, arm) for name, arm in ARMS.items() for seed in (TRL_SEEDS if name == "TRL" else SEEDS)
    ]
    return [*tuning, Trial(TASK, SEEDS[0], 0, "start"), *proof]


def table(results: Path) -> str:
    found = read(results)
    rows = [["before training", "", "", "", "", f"{mean(found[TASK, 'proof', 0, 'start'], 'greedy'):.3f}"]]
    for name, arm in ARMS.items():
        runs = found[TASK, "proof", TOKENS, arm]
        costs = mean(runs, "tokens") / 1000, mean(runs, "trained_tokens") / 1000, mean(runs, "seconds") / 60
        greedy = interval([run["greedy"] for run in runs.values()])
        rows.append([name, str(len(runs)), *(f"{cost:.0f}" for cost in costs), greedy])
    tokens = "Thousand generated tokens", "Thousand trained tokens"
    return markdown(("Arm", "Seeds", *tokens, "CPU minutes", "Greedy"), rows)


def savings(results: Path) -> str:
    """Compare the default with each other arm, on the seeds that both have."""
    found, rows = read(results), []
    start = mean(found[TASK, "proof", 0, "start"], "greedy")
    default = found[TASK, "proof", TOKENS, ARMS["default"]]
    budgets = [priced(runs, TRAINING_COSTS[0]) for runs in with_checkpoints(default)]
    for name in ("TRL", "control"):
        other = priced(found[TASK, "proof", TOKENS, ARMS[name]], TRAINING_COSTS[0])
        ratios = (ratio(saving(start, budgets, other, unit)) for unit in ("cost", "seconds"))
        rows.append([name, str(len(default.keys() & other.keys())), lead(default, other), *ratios])
    return markdown(("Against", "Seeds", "Lead", "Saving in cost", "In CPU time"), rows)


if __name__ == "__main__":
    print_queue_or_tables(__doc__, trials, table, savings)
