"""What allocation saves on mixtures of sources, and on a graded reward.

    python -m benchmarks.quality.long_races.mixtures > QUEUE
    python -m benchmarks.quality.long_races.mixtures --table KEEP/results.jsonl

The tables have the races whose runs are complete.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

from benchmarks.quality.long_races.command import print_queue_or_tables
from benchmarks.quality.long_races.own_gain import SEEDS, own_arm, priced
from benchmarks.quality.long_races.results import Arms, Runs, interval, mean, read, saving
from benchmarks.quality.long_races.table import markdown, ratio
from benchmarks.quality.long_races.trial import CONTROL, Trial

TRAINING_COST = 0.5


class Race(NamedTuple):
    name: str
    task: str
    budget: int
    control_budget: int
    """In generated plus trained tokens."""
    control_task: str = ""
    """The control reads no labels, so it serves for the pool without them too."""

    def trials(self, seed: int) -> tuple[Trial, Trial]:
        control = f"{CONTROL} run.max_total_tokens={self.control_budget}"
        own = own_arm(self.budget, TRAINING_COST)
        return Trial(self.control_task or self.task, seed, 0, control), Trial(self.task, seed, 0, own)

    @property
    def start(self) -> Trial:
        return Trial("graded" if self.task == "graded" else "mixture_2", SEEDS[0], 0, "start")


RACES = (
    Race("2 of 20 sources can be learned", "mixture_2", 85_000, 450_000),
    Race("5 of 20", "mixture_5", 85_000, 220_000),
    Race("10 of 20", "mixture_10", 120_000, 130_000),
    Race("all 20", "mixture_20", 110_000, 90_000),
    Race("2 of 20, without labels", "unlabelled_2", 400_000, 450_000, "mixture_2"),
    Race("5 of 20, without labels", "unlabelled_5", 220_000, 220_000, "mixture_5"),
    Race("10 of 20, without labels", "unlabelled_10", 150_000, 130_000, "mixture_10"),
    Race("all 20, without labels", "unlabelled_20", 110_000, 90_000, "mixture_20"),
    Race("2 of 20, with guesses and later sources", "traps", 200_000, 450_000),
    Race("one source, graded reward", "graded", 100_000, 100_000),
)


def trials() -> list[Trial]:
    runs = (trial for race in RACES for seed in SEEDS for trial in (race.start, *race.trials(seed)))
    return list(dict.fromkeys(runs))


def _runs(found: Arms, trial: Trial) -> Runs:
    return found.get((trial.task, trial.split, trial.tokens, trial.arm), {})


def complete(results: Path) -> Iterator[tuple[Race, float, Runs, Runs]]:
    """Yield each complete race, with the accuracy before training, the control's runs and the default's."""
    found = read(results)
    for race in RACES:
        control, own = (priced(_runs(found, trial), TRAINING_COST) for trial in race.trials(SEEDS[0]))
        if control.keys() & own.keys() >= set(SEEDS):
            yield race, mean(_runs(found, race.start), "greedy"), control, own


def headline(results: Path) -> str:
    rows = []
    for race, start, control, own in complete(results):
        savings = (ratio(saving(start, [own], control, unit)) for unit in ("cost", "seconds"))
        rows.append([race.name, f"{mean(control, 'no_signal'):.2f}", *savings])
    return markdown(("Pool", "The control's groups without signal", "Saving in cost", "In CPU time"), rows)


def table(results: Path) -> str:
    rows = []
    for race, start, control, own in complete(results):
        for arm, runs in (("control", control), ("default", own)):
            greedy = interval([run["greedy"] for run in runs.values()])
            of_sources = _of_kind(runs, "shares", "learnable"), _of_kind(runs, "kinds", "solved")
            rows.append([race.name, arm, f"{mean(runs, 'cost') / 1000:.0f}", f"{start:.3f}", greedy, *of_sources])
    by_source = "Rollouts on learnable sources", "Greedy on solved sources"
    return markdown(("Pool", "Arm", "Cost, thousands", "Start", "Greedy", *by_source), rows)


def _of_kind(runs: Runs, figure: str, kind: str) -> str:
    values = [run[figure][kind] for run in runs.values() if kind in run[figure]]
    return f"{fmean(values):.3f}" if values else ""


if __name__ == "__main__":
    print_queue_or_tables(__doc__, trials, headline, table)
