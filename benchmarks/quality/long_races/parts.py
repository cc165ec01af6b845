"""What each part of the rule earns: the default against the default without that part.

python -m benchmarks.quality.long_races.parts > QUEUE
python -m benchmarks.quality.long_races.parts --table KEEP/results.jsonl
"""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

from benchmarks.quality.long_races.command import print_queue_or_tables
from benchmarks.quality.long_races.own_gain import BUDGETS, SEEDS, own_arm, priced
from benchmarks.quality.long_races.results import lead, mean, read
from benchmarks.quality.long_races.table import markdown
from benchmarks.quality.long_races.trial import Trial

TRAINING_COST = 2


class Ablation(NamedTuple):
    without: str
    task: str
    keys: str = ""
    training_cost: float = TRAINING_COST
    """The cost that the rule is told. With 0, it leaves nothing out."""

    def arm(self) -> str:
        return f"{own_arm(BUDGETS[self.task][-1], self.training_cost)} {self.keys}".strip()

    def default(self) -> str:
        return own_arm(BUDGETS[self.task][-1], TRAINING_COST)


ABLATIONS = (
    *(Ablation("the objective √p", task, 'allocation.objective="mean"') for task in BUDGETS),
    Ablation("subsampling", "noisy", training_cost=0),
    Ablation("variable group sizes", "noisy", "allocation.min_rollouts=2 allocation.max_rollouts=2"),
    Ablation("the curriculum", "noisy_dead", 'allocation.options.curriculum=0 allocation.objective="power"'),
)


def trials() -> list[Trial]:
    """The default's runs are also those of `own_gain`."""
    found = [Trial(one.task, seed, 0, arm) for seed in SEEDS for one in ABLATIONS for arm in (one.default(), one.arm())]
    return [*dict.fromkeys(found)]


def table(results: Path) -> str:
    found, rows = read(results), []
    for one in ABLATIONS:
        default = priced(found[one.task, "proof", 0, one.default()], TRAINING_COST)
        ablated = priced(found[one.task, "proof", 0, one.arm()], TRAINING_COST)
        cost = mean(ablated, "cost") / mean(default, "cost")
        rows.append([one.without, one.task, lead(ablated, default), f"{cost:.2f}"])
    return markdown(("Without", "Task", "Change of greedy accuracy", "Cost, relative to the default"), rows)


if __name__ == "__main__":
    print_queue_or_tables(__doc__, trials, table)
