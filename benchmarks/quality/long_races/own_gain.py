"""What allocation itself saves: the cost at which the untuned call reaches the final accuracy of its control.

python -m benchmarks.quality.long_races.own_gain > QUEUE
python -m benchmarks.quality.long_races.own_gain --table KEEP/results.jsonl
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import product
from pathlib import Path

from benchmarks.quality.long_races.command import print_queue_or_tables
from benchmarks.quality.long_races.results import Arms, Runs, interval, lead, mean, read, saving
from benchmarks.quality.long_races.table import markdown, ratio
from benchmarks.quality.long_races.trial import CONTROL, UNTUNED, Trial

SEEDS = range(401, 411)
BUDGETS = {"noisy": (250_000, 500_000), "noisy_dead": (250_000, 500_000), "recall": (130_000,)}
"""Of each task, in generated plus trained tokens. The control has the last."""
LONG_TASK, NO_CURRICULUM = "recall", "allocation.options.curriculum=0"
"""The task that also has the default without its curriculum, at the first cost of training."""
TRAINING_COSTS, PREFILL_COST = (2, 0.5), 0.4
"""The costs of a trained token and of a prompt's token, in generated ones."""


def control_arm(task: str) -> str:
    return f"{CONTROL} run.max_total_tokens={BUDGETS[task][-1]}"


def own_arm(budget: int, training_cost: float) -> str:
    return f"{UNTUNED} run.max_total_tokens={budget} allocation.options.training_cost={training_cost}"


FLAT_ARM = f"{own_arm(BUDGETS[LONG_TASK][-1], TRAINING_COSTS[0])} {NO_CURRICULUM}"


def trials() -> list[Trial]:
    """The control does not subsample, so one run of it serves at both costs."""
    found = [Trial(task, SEEDS[0], 0, "start") for task in BUDGETS]
    for seed, (task, budgets) in product(SEEDS, BUDGETS.items()):
        arms = [control_arm(task), *(own_arm(budget, cost) for budget, cost in product(budgets, TRAINING_COSTS))]
        if task == LONG_TASK:
            arms.append(FLAT_ARM)
        found += [Trial(task, seed, 0, arm) for arm in arms]
    return found


def priced(runs: Runs, training_cost: float) -> Runs:
    """Return the runs, each with its `cost` in generated tokens."""
    return {
        seed: run
        | {"cost": run["tokens"] + PREFILL_COST * run["prompt_tokens"] + training_cost * run["trained_tokens"]}
        for seed, run in runs.items()
    }


def races(found: Arms) -> Iterator[tuple[str, float, Runs, list[Runs]]]:
    """Yield the task, the cost of a trained token, the control's runs, and the default's runs at each budget."""
    for task, cost in product(BUDGETS, TRAINING_COSTS):
        arms = [control_arm(task), *(own_arm(budget, cost) for budget in BUDGETS[task])]
        control, *own = (priced(found[task, "proof", 0, arm], cost) for arm in arms)
        yield task, cost, control, own


def headline(results: Path) -> str:
    found, rows = read(results), []
    for task, cost, control, own in races(found):
        start = mean(found[task, "proof", 0, "start"], "greedy")
        rows.append([task, str(cost), lead(own[-1], control), ratio(saving(start, own, control, "cost"))])
    return markdown(("Task", "A trained token costs", "Lead", "Saving in cost"), rows)


def table(results: Path) -> str:
    found, rows = read(results), []
    for task, cost, control, own in races(found):
        arms = [("control", control), *(("default", runs) for runs in own)]
        if (task, cost) == (LONG_TASK, TRAINING_COSTS[0]):
            arms.append(("no curriculum", priced(found[task, "proof", 0, FLAT_ARM], cost)))
        for name, runs in arms:
            ahead = "" if runs is control else lead(runs, control)
            counts = (f"{mean(runs, key) / 1000:.0f}" for key in ("tokens", "trained_tokens", "cost"))
            greedy = interval([run["greedy"] for run in runs.values()])
            rows.append([task, str(cost), name, *counts, greedy, ahead])
    thousands = "Thousand generated tokens", "Thousand trained tokens", "Cost, thousands"
    return markdown(("Task", "A trained token costs", "Arm", *thousands, "Greedy", "Lead"), rows)


if __name__ == "__main__":
    print_queue_or_tables(__doc__, trials, headline, table)
