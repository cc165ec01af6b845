"""The untuned call of `train` against TRL's `GRPOTrainer` at the best of three learning rates.

python -m benchmarks.quality.long_races.trl_race KEEP/results.jsonl > QUEUE
python -m benchmarks.quality.long_races.trl_race KEEP/results.jsonl --table

TRL's learning rates are compared on the first seed. The queue has its other seeds once those results exist.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from benchmarks.quality.long_races.results import Runs, interval, mean, read, saving
from benchmarks.quality.long_races.table import ENDS, ends, markdown, ratio
from benchmarks.quality.long_races.trial import SEEDS as ALL_SEEDS
from benchmarks.quality.long_races.trial import UNTUNED, Trial

SEEDS = ALL_SEEDS[:3]
Arm = tuple[int, str]
"""A budget in tokens, and the `Trial.arm`."""


class Race(NamedTuple):
    task: str
    model: str
    learning_rates: tuple[str, ...]
    budgets: tuple[int, ...]
    """Budgets of the untuned call in tokens, in rising order."""
    fields: str = ""
    """Fields of `GRPOConfig` that differ from `benchmarks.common.with_trl.FIELDS`."""

    def trl(self, learning_rate: str) -> Arm:
        return 0, f"trl learning_rate={learning_rate} {self.fields}".strip()

    @property
    def own(self) -> list[Arm]:
        return [(tokens, UNTUNED) for tokens in self.budgets]


RACES = (
    Race(
        "noisy",
        "0.15M parameters",
        ("2e-4", "4e-4", "8e-4"),
        (125_000, 250_000, 500_000),
        "max_steps=150 num_generations=8",
    ),
    Race("arithmetic", "0.15M parameters", ("2e-4", "4e-4", "8e-4"), (170_000, 260_000)),
    Race("spans", "Pythia-14M, cut to 2M", ("3e-5", "6e-5", "1.2e-4"), (25_000, 40_000, 75_000)),
    Race(
        "slots",
        "SmolLM2-135M",
        ("3e-5", "6e-5", "1.2e-4"),
        (2_000, 4_000),
        "max_steps=20 per_device_train_batch_size=16 warmup_steps=2",
    ),
)
START = 0, "start"


class Results:
    def __init__(self, path: Path) -> None:
        self._arms = read(path) if path.exists() else {}

    def runs(self, race: Race, arm: Arm) -> Runs:
        return {seed: run for seed, run in self._arms.get((race.task, "proof", *arm), {}).items() if seed in SEEDS}

    def own_runs(self, race: Race) -> list[Runs]:
        return [runs for arm in race.own if (runs := self.runs(race, arm))]

    def best_trl(self, race: Race) -> Arm | None:
        """Return TRL's arm with the highest accuracy on the first seed, or None until all three have one."""
        first = {arm: self.runs(race, arm).get(SEEDS[0]) for arm in map(race.trl, race.learning_rates)}
        return max(first, key=lambda arm: first[arm]["greedy"]) if all(first.values()) else None

    def queue(self) -> Iterator[Trial]:
        for race in RACES:
            yield from (Trial(race.task, SEEDS[0], *arm) for arm in (START, *map(race.trl, race.learning_rates)))
            yield from (Trial(race.task, seed, *arm) for arm in race.own for seed in SEEDS)
            if best := self.best_trl(race):
                yield from (Trial(race.task, seed, *best) for seed in SEEDS[1:])

    def headline(self) -> str:
        """Return the table of the costs of reaching TRL's final accuracy."""

        def row(race: Race, trl: Runs) -> list[str]:
            start = mean(self.runs(race, START), "greedy")
            savings = (ratio(saving(start, self.own_runs(race), trl, cost)) for cost in ("tokens", "seconds"))
            return [race.task, race.model, f"{start:.3f}", interval([run["greedy"] for run in trl.values()]), *savings]

        header = (
            "Task",
            "Model",
            "Accuracy before",
            "TRL's final accuracy",
            "Tokens, TRL ÷ ours",
            "CPU time, TRL ÷ ours",
        )
        ready = [(race, best) for race in RACES if (best := self.best_trl(race)) and self.own_runs(race)]
        return markdown(header, (row(race, self.runs(race, best)) for race, best in ready))

    def table(self) -> str:
        def rows(race: Race) -> Iterator[list[str]]:
            named = [(f"TRL at {rate}", self.runs(race, race.trl(rate))) for rate in race.learning_rates]
            named += (("default", runs) for runs in self.own_runs(race))
            return ([race.task, name, *ends(runs)] for name, runs in named if runs)

        return markdown(("Task", "Arm", *ENDS), (row for race in RACES for row in rows(race)))


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("results", type=Path)
    arguments.add_argument("--table", action="store_true", help="print the tables instead of the queue")
    options = arguments.parse_args()
    results = Results(options.results)
    print(*([results.headline(), "", results.table()] if options.table else results.queue()), sep="\n")


if __name__ == "__main__":
    main()
