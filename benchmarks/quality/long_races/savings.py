"""The untuned call against TRL and against its control, with a real model.

    python -m benchmarks.quality.long_races.savings > QUEUE
    python -m benchmarks.quality.long_races.savings --table KEEP/results.jsonl

The queue begins with the runs that tune TRL's learning rate. Set `TRL_RATE` to the best of them.
"""

from __future__ import annotations

from pathlib import Path

from benchmarks.quality.long_races.command import print_queue_or_tables
from benchmarks.quality.long_races.own_gain import TRAINING_COSTS, priced
from benchmarks.quality.long_races.results import Runs, interval, lead, mean, read, saving, with_checkpoints
from benchmarks.quality.long_races.table import markdown, ratio
from benchmarks.quality.long_races.trial import CONTROL, UNTUNED, Trial

TASK, TOKENS, SEEDS = "instructions", 50_000, range(601, 607)
IN_FOUR_PASSES = "per_device_train_batch_size=16 gradient_accumulation_steps=4"
TRL_BY_RATE = {
    "8e-5": "trl learning_rate=8e-5 steps_per_generation=1",
    "1.6e-4": f"trl learning_rate=1.6e-4 {IN_FOUR_PASSES}",
    "3.2e-4": f"trl learning_rate=3.2e-4 {IN_FOUR_PASSES}",
}
"""The arms that tune TRL, on the first seed. A batch in one pass has the same gradient, and takes twice the memory."""
TRL_RATE = "1.6e-4"
TRL, DEFAULT, LONGER = "TRL", "default", "default, twice the tokens"
ARMS = {
    TRL: (SEEDS[:3], TOKENS, TRL_BY_RATE[TRL_RATE]),
    CONTROL: (SEEDS, TOKENS, CONTROL),
    DEFAULT: (SEEDS, TOKENS, f"{UNTUNED} learner.checkpoint_every=20 learner.keep_checkpoints=0"),
    LONGER: (SEEDS[:3], 2 * TOKENS, UNTUNED),
}
"""The seeds, the budget and the `Trial.arm` by name. The default's checkpoint is evaluated too, at about two thirds
of its run."""


def trials() -> list[Trial]:
    rates = [Trial(TASK, SEEDS[0], TOKENS, arm) for arm in TRL_BY_RATE.values()]
    proof = [Trial(TASK, seed, tokens, arm) for seeds, tokens, arm in ARMS.values() for seed in seeds]
    return [*rates, Trial(TASK, SEEDS[0], 0, "start"), *(trial for trial in proof if trial not in rates)]


def runs_by_arm(results: Path) -> dict[str, Runs]:
    found = read(results)
    return {
        name: priced(found[TASK, "proof", tokens, arm], TRAINING_COSTS[0]) for name, (_, tokens, arm) in ARMS.items()
    }


def before_training(results: Path) -> float:
    return mean(read(results)[TASK, "proof", 0, "start"], "greedy")


def table(results: Path) -> str:
    rows = [["before training", "", "", "", "", f"{before_training(results):.3f}"]]
    for name, runs in runs_by_arm(results).items():
        costs = mean(runs, "tokens") / 1000, mean(runs, "trained_tokens") / 1000, mean(runs, "seconds") / 60
        greedy = interval([run["greedy"] for run in runs.values()])
        rows.append([name, str(len(runs)), *(f"{cost:.0f}" for cost in costs), greedy])
    tokens = "Thousand generated tokens", "Thousand trained tokens"
    return markdown(("Arm", "Seeds", *tokens, "CPU minutes", "Greedy"), rows)


def savings(results: Path) -> str:
    """Compare the default with the other arms, on the seeds that both have."""
    start, arms, rows = before_training(results), runs_by_arm(results), []
    budgets = {DEFAULT: [priced(runs, TRAINING_COSTS[0]) for runs in with_checkpoints(arms[DEFAULT])]}
    budgets[LONGER] = [*budgets[DEFAULT], arms[LONGER]]
    for own, other in ((DEFAULT, TRL), (LONGER, TRL), (DEFAULT, CONTROL)):
        ratios = (ratio(saving(start, budgets[own], arms[other], unit)) for unit in ("cost", "seconds"))
        seeds = arms[own].keys() & arms[other].keys()
        rows.append([own, other, str(len(seeds)), lead(arms[own], arms[other]), *ratios])
    return markdown(("Arm", "Against", "Seeds", "Lead", "Saving in cost", "In CPU time"), rows)


def greedy_by_rate(results: Path) -> dict[str, float]:
    found = read(results)
    return {rate: found[TASK, "proof", TOKENS, arm][SEEDS[0]]["greedy"] for rate, arm in TRL_BY_RATE.items()}


def tuning(results: Path) -> str:
    greedy = greedy_by_rate(results)
    return markdown(("TRL's learning rate", *greedy), [["Greedy", *(f"{one:.3f}" for one in greedy.values())]])


if __name__ == "__main__":
    print_queue_or_tables(__doc__, trials, table, savings, tuning)
