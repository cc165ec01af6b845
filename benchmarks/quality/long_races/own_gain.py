"""What allocation itself saves: the cost at which the untuned call reaches the final accuracy of its control.

python -m benchmarks.quality.long_races.own_gain > QUEUE
python -m benchmarks.quality.long_races.own_gain --table KEEP/results.jsonl
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator
from itertools import product
from pathlib import Path

from benchmarks.quality.long_races.results import Arms, Runs, interval, lead, mean, read, saving
from benchmarks.quality.long_races.table import markdown, ratio
from benchmarks.quality.long_races.trial import CONTROL, UNTUNED, Trial

TASKS, SEEDS = ("noisy", "noisy_dead"), range(401, 411)
BUDGETS = 250_000, 500_000
"""In generated plus trained tokens. The control has the last."""
TRAINING_COSTS, PREFILL_COST = (2, 0.5), 0.4
"""The costs of a trained token and of a prompt's token, in generated ones."""
CONTROL_ARM = f"{CONTROL} run.max_total_tokens={BUDGETS[-1]}"


def own_arm(budget: int, training_cost: float) -> str:
    return f"{UNTUNED} run.max_total_tokens={budget} allocation.options.training_cost={training_cost}"


def trials() -> list[Trial]:
    """The control does not subsample, so one run of it serves at both costs."""
    arms = [CONTROL_ARM, *(own_arm(budget, cost) for budget, cost in product(BUDGETS, TRAINING_COSTS))]
    starts = [Trial(task, SEEDS[0], 0, "start") for task in TASKS]
    return starts + [Trial(task, seed, 0, arm) for seed, task, arm in product(SEEDS, TASKS, arms)]


def priced(runs: Runs, training_cost: float) -> Runs:
    """Return the runs, each with its `cost` in generated tokens."""
    return {
        seed: run
        | {"cost": run["tokens"] + PREFILL_COST * run["prompt_tokens"] + training_cost * run["trained_tokens"]}
        for seed, run in runs.items()
    }


def races(found: Arms) -> Iterator[tuple[str, float, Runs, list[Runs]]]:
    """Yield the task, the cost of a trained token, the control's runs, and the default's runs at each budget."""
    for task, cost in product(TASKS, TRAINING_COSTS):
        arms = [CONTROL_ARM, *(own_arm(budget, cost) for budget in BUDGETS)]
        control, *own = (priced(found[task, "proof", 0, arm], cost) for arm in arms)
        yield task, cost, control, own


def headline(results: Path) -> str:
    found, rows = read(results), []
    for task, cost, control, own in races(found):
        start = mean(found[task, "proof", 0, "start"], "greedy")
        savings = (ratio(saving(start, own, control, unit)) for unit in ("cost", "seconds"))
        rows.append([task, str(cost), *savings])
    return markdown(("Task", "A trained token costs", "Cost", "CPU time"), rows)


def table(results: Path) -> str:
    rows = []
    for task, cost, control, own in races(read(results)):
        for runs in (control, *own):
            name, ahead = ("control", "") if runs is control else ("default", lead(runs, control))
            counts = (f"{mean(runs, key) / 1000:.0f}" for key in ("tokens", "trained_tokens", "cost"))
            greedy = interval([run["greedy"] for run in runs.values()])
            rows.append([task, str(cost), name, *counts, greedy, ahead])
    thousands = "Thousand generated tokens", "Thousand trained tokens", "Cost, thousands"
    return markdown(("Task", "A trained token costs", "Arm", *thousands, "Greedy", "Lead"), rows)


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("--table", type=Path, metavar="RESULTS")
    results = arguments.parse_args().table
    print(*([headline(results), "", table(results)] if results else trials()), sep="\n")


if __name__ == "__main__":
    main()
