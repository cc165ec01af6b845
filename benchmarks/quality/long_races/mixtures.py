"""What allocation saves on mixtures of sources, and on a graded reward.

    python -m benchmarks.quality.long_races.mixtures > QUEUE
    python -m benchmarks.quality.long_races.mixtures --table KEEP/results.jsonl

The tables have the arms whose runs are complete.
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
SHORTER, UNLABELLED = "default, shorter run", "default, without labels"


class Race(NamedTuple):
    name: str
    task: str
    control_budget: int
    budget: int
    unlabelled_budget: int = 0
    shorter_budget: int = 0
    """In generated plus trained tokens; 0 for no such arm. The control reads no labels, so it serves for both."""
    start_task: str = "mixture_2"
    """A task with the same model and held-out prompts."""
    seeds: range = SEEDS
    keys: str = ""

    def start(self) -> Trial:
        return Trial(self.start_task, SEEDS[0], 0, "start")

    def arms(self, seed: int) -> dict[str, Trial]:
        arms = {
            "control": (self.task, f"{CONTROL} run.max_total_tokens={self.control_budget}"),
            "default": (self.task, own_arm(self.budget, TRAINING_COST)),
        }
        if self.shorter_budget:
            arms[SHORTER] = self.task, own_arm(self.shorter_budget, TRAINING_COST)
        if self.unlabelled_budget:
            task = self.task.replace("mixture", "unlabelled")
            arms[UNLABELLED] = task, own_arm(self.unlabelled_budget, TRAINING_COST)
        return {name: Trial(task, seed, 0, f"{arm} {self.keys}".strip()) for name, (task, arm) in arms.items()}


RACES = (
    Race("2 of 20 sources can be learned", "mixture_2", 450_000, 85_000, 350_000),
    Race("10 of 20", "mixture_10", 130_000, 90_000, 130_000, shorter_budget=52_000),
    Race("all 20", "mixture_20", 90_000, 100_000, 100_000),
    Race("all 20, with easier prompts", "mixture_easier", 70_000, 80_000, 80_000),
    Race("2 of 20, with guesses and later sources", "traps", 300_000, 120_000),
    Race("one source, graded reward", "graded", 100_000, 100_000, start_task="graded"),
    Race(
        "SmolLM2: instructions among GSM8K",
        "real_mixture",
        120_000,
        55_000,
        start_task="real_mixture",
        seeds=SEEDS[:3],
        keys='model.dtype="bfloat16"',
    ),
)


def trials() -> list[Trial]:
    runs = (trial for race in RACES for seed in race.seeds for trial in (race.start(), *race.arms(seed).values()))
    return list(dict.fromkeys(runs))


def _runs(found: Arms, trial: Trial) -> Runs:
    return found.get((trial.task, trial.split, trial.tokens, trial.arm), {})


def complete(results: Path) -> Iterator[tuple[Race, float, dict[str, Runs]]]:
    """Yield each race that has a result, with the accuracy before training, and the runs of its complete arms."""
    found = read(results)
    for race in RACES:
        arms = {name: priced(_runs(found, trial), TRAINING_COST) for name, trial in race.arms(SEEDS[0]).items()}
        arms = {name: runs for name, runs in arms.items() if runs.keys() >= set(race.seeds)}
        if arms.keys() >= {"control", "default"}:
            yield race, mean(_runs(found, race.start()), "greedy"), arms


def headline(results: Path) -> str:
    rows = []
    for race, start, arms in complete(results):
        control, own = arms["control"], arms["default"]
        by_budget = [arms[SHORTER], own] if SHORTER in arms else [own]
        savings = (
            ratio(saving(start, by_budget, control, "cost")),
            ratio(saving(start, [arms[UNLABELLED]], control, "cost")) if UNLABELLED in arms else "",
            ratio(saving(start, [own], control, "seconds")),
        )
        rows.append([race.name, f"{mean(control, 'no_signal'):.2f}", *savings])
    titles = "Saving in cost", "Without labels", "Saving in CPU time"
    return markdown(("Pool", "The control's groups without signal", *titles), rows)


def table(results: Path) -> str:
    rows = []
    for race, start, arms in complete(results):
        for arm, runs in arms.items():
            greedy = interval([run["greedy"] for run in runs.values()])
            of_sources = _of_kind(runs, "shares", "learnable"), _of_kind(runs, "kinds", "solved")
            rows.append([race.name, arm, f"{mean(runs, 'cost') / 1000:.0f}", f"{start:.3f}", greedy, *of_sources])
    by_source = "Rollouts on learnable sources", "Greedy on solved prompts"
    return markdown(("Pool", "Arm", "Cost, thousands", "Start", "Greedy", *by_source), rows)


def traps(results: Path) -> str:
    rows = [
        [arm, *(_of_kind(runs, "shares", kind) for kind in ("guess", "later")), _of_kind(runs, "kinds", "later")]
        for race, _, arms in complete(results)
        if race.task == "traps"
        for arm, runs in arms.items()
    ]
    return markdown(("Arm", "Rollouts on guesses", "Rollouts on later sources", "Greedy on later prompts"), rows)


def _of_kind(runs: Runs, figure: str, kind: str) -> str:
    values = [run[figure][kind] for run in runs.values() if kind in run[figure]]
    return f"{fmean(values):.3f}" if values else ""


if __name__ == "__main__":
    print_queue_or_tables(__doc__, trials, headline, table, traps)
