"""What the default needs to reach the final accuracy of a tuned TRL and of its control, with a real model on a GPU.

    python -m benchmarks.quality.long_races.savings KEEP/results.jsonl > QUEUE
    python -m benchmarks.quality.long_races.savings KEEP/results.jsonl --table

The queue has TRL's proof runs once the results have all runs that tune its learning rate.
"""

from __future__ import annotations

import argparse
from pathlib import Path
from typing import NamedTuple

from benchmarks.quality.long_races.results import Arms, mean, read
from benchmarks.quality.long_races.trial import CONTROL, UNTUNED, Trial

TASK, TUNING_SEED, SEEDS = "instructions", 1, range(601, 607)
TRL_RATES = "2e-5", "4e-5", "8e-5", "1.6e-4"
TRAINING_COST = "allocation.options.training_cost=2"
"""Runs share the GPU, so the costs that one would measure depend on the others."""


class Race(NamedTuple):
    rollouts: int
    """The size of a batch."""
    tokens: int
    """The budget of the baselines, in generated tokens. The default also has runs with half of it."""
    keys: str
    """Those that give `train` this batch."""

    def default(self) -> list[tuple[int, str]]:
        arm = f"{UNTUNED} {self.keys} {TRAINING_COST}"
        return [(self.tokens // 2, arm), (self.tokens, arm)]

    def control(self) -> tuple[int, str]:
        return self.tokens, f"{CONTROL} {self.keys}"

    def trl(self, rate: str) -> tuple[int, str]:
        """TRL makes an optimiser step for every 64 rollouts."""
        return self.tokens, f"trl learning_rate={rate} steps_per_generation={self.rollouts // 64}"

    def best_rate(self, found: Arms) -> str | None:
        tuned = {rate: found.get((TASK, "tuning", *self.trl(rate))) for rate in TRL_RATES}
        return max(tuned, key=lambda rate: mean(tuned[rate], "greedy")) if all(tuned.values()) else None


AS_ON_A_CPU = Race(64, 50_000, 'allocation.prompts_per_step=32 producer.slots=64 producer.kv_policy="keep"')
ON_A_GPU = Race(256, 200_000, "")
RACES = AS_ON_A_CPU, ON_A_GPU


def trials(found: Arms) -> list[Trial]:
    queue = [Trial(TASK, TUNING_SEED, *race.trl(rate)) for race in RACES for rate in TRL_RATES]
    queue.append(Trial(TASK, SEEDS[0], 0, "start"))
    for race in RACES:
        arms = [race.control(), *race.default()]
        if rate := race.best_rate(found):
            arms.append(race.trl(rate))
        queue += [Trial(TASK, seed, *arm) for seed in SEEDS for arm in arms]
    return [Trial.parse(str(trial)) for trial in queue]


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("results", type=Path)
    arguments.add_argument("--table", action="store_true")
    options = arguments.parse_args()
    found = read(options.results) if options.results.exists() else {}
    print(*trials(found), sep="\n")


if __name__ == "__main__":
    main()
