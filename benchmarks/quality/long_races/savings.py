"""What the untuned default needs to reach the final accuracy of the untuned GRPO, in tokens and in time.

python -m benchmarks.quality.long_races.savings > QUEUE
python -m benchmarks.quality.long_races.savings --table KEEP/results.jsonl
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from benchmarks.quality.long_races import lag
from benchmarks.quality.long_races.gpu_seconds import rates
from benchmarks.quality.long_races.results import Arms, Runs, interval, lead, mean, read, saving
from benchmarks.quality.long_races.table import GPU, markdown, on_gpu, ratio
from benchmarks.quality.long_races.trial import GRPO, UNTUNED, Trial

SEEDS = range(211, 214)
COSTS = {"tokens": "Tokens", "seconds": "CPU time", "gpu_seconds": "Calculated GPU time"}
CURVE = "learner.checkpoint_every=11 learner.keep_checkpoints=0"
"""Keys with which the runner evaluates a run on its way. They stand in for smaller budgets where runs are long."""


class Race(NamedTuple):
    task: str
    budgets: tuple[int, ...]
    """Budgets of the default in tokens, in rising order. GRPO has the last."""
    keys: str
    """The keys of all arms."""
    defaults: dict[str, str]
    """The further keys of the default's arms, by their names."""

    def arms(self) -> dict[str, list[tuple[int, str]]]:
        own = {name: [(n, f"{self.keys} {keys}".strip()) for n in self.budgets] for name, keys in self.defaults.items()}
        return {"grpo": [(self.budgets[-1], f"{self.keys} {GRPO}")], **own}

    def runs(self, found: Arms) -> dict[str, list[Runs]]:
        return {name: [found[self.task, "proof", *one] for one in arm] for name, arm in self.arms().items()}


def races() -> list[Race]:
    """A tiny model's learner waits for its engine, so its default subsamples only if it is given a GPU's costs."""
    as_on_gpu = f"allocation.options.training_cost={rates()['trained_tokens'] / rates()['tokens']:.1f}"
    small, budgets = {"default": "", "default, GPU's costs": as_on_gpu}, (lag.TOKENS // 2, lag.TOKENS)
    return [
        Race("instructions", (50_000,), UNTUNED, {"default": CURVE}),
        Race("noisy", budgets, UNTUNED, small),
        Race("noisy_dead", budgets, lag.chosen(1), small),
    ]


def trials() -> Iterator[Trial]:
    for race in races():
        yield lag.START._replace(task=race.task)
        yield from (Trial(race.task, seed, *one) for seed in SEEDS for arm in race.arms().values() for one in arm)


def with_checkpoints(runs: Runs) -> list[Runs]:
    """Return the runs up to each of their checkpoints, and whole. Costs are taken to grow as the tokens do."""

    def until(run: dict[str, float], tokens: int, greedy: float) -> dict[str, float]:
        return {"greedy": greedy} | {cost: run[cost] * tokens / run["tokens"] for cost in COSTS}

    points = zip(*(run.get("curve", ()) for run in runs.values()), strict=False)
    return [*({seed: until(runs[seed], *at) for seed, at in zip(runs, one, strict=True)} for one in points), runs]


def headline(results: Path) -> str:
    def rows(found: Arms) -> Iterator[list[str]]:
        for race in races():
            start, arms = mean(found[race.task, "proof", 0, "start"], "greedy"), race.runs(found)
            (grpo,) = arms.pop("grpo")
            for name, budgets in arms.items():
                points = [point for runs in budgets for point in with_checkpoints(runs)]
                yield [race.task, name, *(ratio(saving(start, points, grpo, cost)) for cost in COSTS)]

    return markdown(("Task", "Arm", *(f"{name}, GRPO ÷ ours" for name in COSTS.values())), rows(read(results)))


def table(results: Path) -> str:
    def rows(found: Arms) -> Iterator[list[str]]:
        for race in races():
            (grpo,) = (arms := race.runs(found))["grpo"]
            for name, runs in ((name, runs) for name, budgets in arms.items() for runs in budgets):
                counts = (mean(runs, key) / 1000 for key in ("tokens", "trained_tokens"))
                costs = (f"{cost:.0f}" for cost in (*counts, mean(runs, "seconds")))
                greedy = interval([run["greedy"] for run in runs.values()])
                yield [race.task, name, *costs, on_gpu(runs), greedy, "" if runs is grpo else lead(runs, grpo)]

    costs = "Thousand generated tokens", "Thousand trained tokens", "CPU seconds", GPU
    return markdown(("Task", "Arm", *costs, "Greedy", "Lead over GRPO"), rows(read(results)))


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("--table", type=Path, metavar="RESULTS")
    results = arguments.parse_args().table
    print(*([headline(results), "", table(results)] if results else trials()), sep="\n")


if __name__ == "__main__":
    main()
