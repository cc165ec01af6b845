"""What the untuned default needs to reach the final accuracy of GRPO and of TRL, in tokens and in time.

python -m benchmarks.quality.long_races.savings > QUEUE
python -m benchmarks.quality.long_races.savings --table KEEP/results.jsonl
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from benchmarks.quality.long_races.results import (
    Arms,
    Runs,
    Saving,
    interval,
    lead,
    mean,
    read,
    saving,
    with_checkpoints,
)
from benchmarks.quality.long_races.table import GPU, markdown, on_gpu, ratio
from benchmarks.quality.long_races.trial import GRPO, LORA_AND_LAG, UNTUNED, Trial

COSTS = {"tokens": "Tokens", "seconds": "CPU time", "gpu_seconds": "Calculated GPU time"}
CURVE = "learner.checkpoint_every=11 learner.keep_checkpoints=0"
"""Keys with which the runner evaluates a run on its way. They stand in for smaller budgets where runs are long."""
ON_GPU = "default, GPU's costs"
TUNING_SEED, TRL_RATES, BEST_RATE = 201, ("2e-4", "4e-4", "8e-4"), "4e-4"
TRL = "trl learning_rate={} max_steps=150 num_generations=8"

Arm = tuple[int, str]
"""A budget in tokens, and the `Trial.arm`."""


class Race(NamedTuple):
    task: str
    against: str
    baseline: Arm
    arms: dict[str, list[Arm]]
    """Our arms by their names, each with rising budgets."""
    seeds: range = range(211, 214)

    def runs(self, found: Arms, arm: Arm) -> Runs:
        return {seed: found[self.task, "proof", *arm][seed] for seed in self.seeds}

    def start(self, found: Arms) -> float:
        return mean(found[self.task, "proof", 0, "start"], "greedy")

    def saving(self, found: Arms, name: str, cost: str) -> Saving:
        points = [point for arm in self.arms[name] for point in with_checkpoints(self.runs(found, arm))]
        return saving(self.start(found), points, self.runs(found, self.baseline), cost)


INSTRUCTIONS = Race(
    "instructions",
    "GRPO",
    (50_000, f"{UNTUNED} {GRPO} {CURVE}"),
    {"default": [(50_000, f"{UNTUNED} {CURVE}")]},
    range(221, 224),
)


def races() -> list[Race]:
    """A tiny model's learner waits for its engine, so its default subsamples only if it is given a GPU's costs."""
    as_on_gpu = "allocation.options.training_cost=2.1"

    def at(keys: str, *thousands: int) -> list[Arm]:
        return [(1000 * budget, keys) for budget in thousands]

    lagged, trl, noisy = LORA_AND_LAG, TRL.format(BEST_RATE), {"default": at(UNTUNED, 125, 250)}
    dead = {"default": at(lagged, 250), ON_GPU: at(f"{lagged} {as_on_gpu}", 125, 250)}
    inside = {"allocator inside TRL": at(f'{trl} allocation="adaptive"', 250, 480)}
    return [
        INSTRUCTIONS,
        Race("noisy", "GRPO", (250_000, f"{UNTUNED} {GRPO}"), noisy | {ON_GPU: at(f"{UNTUNED} {as_on_gpu}", 125, 250)}),
        Race("noisy_dead", "GRPO", (250_000, f"{lagged} {GRPO}"), dead),
        Race("noisy", "TRL", (0, trl), noisy | inside),
    ]


def trials() -> list[Trial]:
    found = [Trial("noisy", TUNING_SEED, 0, TRL.format(rate)) for rate in TRL_RATES]
    for race in races():
        arms = [race.baseline, *(arm for budgets in race.arms.values() for arm in budgets)]
        found += [Trial(race.task, TUNING_SEED, 0, "start")]
        found += [Trial(race.task, seed, *arm) for seed in race.seeds for arm in arms]
    return [*dict.fromkeys(found)]


def headline(results: Path) -> str:
    found = read(results)
    rows = (
        [race.task, race.against, name, *(ratio(race.saving(found, name, cost)) for cost in COSTS)]
        for race in races()
        for name in race.arms
    )
    return markdown(("Task", "Against", "Arm", *COSTS.values()), rows)


def table(results: Path) -> str:
    def rows(found: Arms) -> Iterator[list[str]]:
        for race in races():
            baseline = race.runs(found, race.baseline)
            own = ((name, race.runs(found, arm)) for name, budgets in race.arms.items() for arm in budgets)
            for name, runs in ((race.against, baseline), *own):
                counts = (mean(runs, key) / 1000 for key in ("tokens", "trained_tokens"))
                costs = (f"{cost:.0f}" for cost in (*counts, mean(runs, "seconds")))
                greedy = interval([run["greedy"] for run in runs.values()])
                yield [race.task, name, *costs, on_gpu(runs), greedy, "" if runs is baseline else lead(runs, baseline)]

    costs = "Thousand generated tokens", "Thousand trained tokens", "CPU seconds", GPU
    return markdown(("Task", "Arm", *costs, "Greedy", "Lead"), rows(read(results)))


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("--table", type=Path, metavar="RESULTS")
    results = arguments.parse_args().table
    print(*([headline(results), "", table(results)] if results else trials()), sep="\n")


if __name__ == "__main__":
    main()
