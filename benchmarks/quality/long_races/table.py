"""Print the results of a queue, with 95 % intervals over seeds.

python -m benchmarks.quality.long_races.table RESULTS [--published]
"""

from __future__ import annotations

import argparse
from collections.abc import Iterable, Sequence
from pathlib import Path

from benchmarks.quality.long_races.published import ABLATIONS, BASELINES, EQUAL_TIME
from benchmarks.quality.long_races.results import (
    Runs,
    Saving,
    ablations,
    differing_kinds,
    interval,
    lead,
    mean,
    pooled_margin,
    published,
    read,
    saving,
)

ENDS = "Seeds", "Thousand tokens", "CPU seconds", "Greedy", "Sampled", "pass@8"


def markdown(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    return "\n".join(f"| {' | '.join(row)} |" for row in (header, ["---"] * len(header), *rows))


def ends(runs: Runs) -> list[str]:
    costs = (f"{cost:.0f}" if cost else "" for cost in (mean(runs, "tokens") / 1000, mean(runs, "seconds")))
    greedy = interval([run["greedy"] for run in runs.values()])
    return [str(len(runs)), *costs, greedy, *(f"{mean(runs, key):.2f}" for key in ("sampled", "pass"))]


def ratio(found: Saving) -> str:
    times, low, high = (f"{one:.1f}".replace("inf", "∞") if one else f"< {found.limit:.1f}" for one in found[:3])
    return f"{times} ({low} to {high})" if found.high else times


def savings(arms: dict[str, list[Runs]], baseline: str) -> list[str]:
    compared = mean(arms["start"][0], "greedy"), arms["recommended"], arms[baseline][-1]
    return [ratio(saving(*compared, cost)) for cost in ("tokens", "seconds")]


def nearest(budgets: Sequence[Runs], tokens: float) -> Runs:
    return min(budgets, key=lambda runs: abs(mean(runs, "tokens") - tokens))


def selection(arms: dict[str, list[Runs]]) -> list[str]:
    """Return the cells that compare selection with uniform groups at the same budget."""
    (uniform,) = arms["uniform"]
    pair = nearest(arms["recommended"], mean(uniform, "tokens")), uniform
    leads, kinds = differing_kinds(*pair).values(), len(next(iter(pair[0].values()))["kinds"])
    counts = f"{sum(one > 0 for one in leads)} and {sum(one < 0 for one in leads)} of {kinds}"
    return [f"{mean(pair[0], 'epochs'):.1f}", f"{mean(pair[0], 'gain'):.2f}", lead(*pair), counts]


def headline(results: Path) -> str:
    """Return the table of the README."""

    def row(task: str, arms: dict[str, list[Runs]]) -> list[str]:
        (start,), (grpo,) = arms["start"], arms["grpo"]
        own = nearest(arms["recommended"], mean(grpo, "tokens") / 3)
        accuracies = (f"{mean(runs, 'greedy'):.2f}" for runs in (start, grpo, own))
        return [task, *accuracies, f"{mean(own, 'seconds') / mean(grpo, 'seconds'):.0%}"]

    header = "Task", "Before", "Tuned GRPO", "`recommended-4`, on a third of the tokens", "Its share of GRPO's CPU time"
    return markdown(header, (row(*item) for item in published(results).items()))


def ablation_table(results: Path) -> str:
    tasks = {task: arms for task, arms in ablations(results).items() if "" in arms}

    def change(arms: dict[str, Runs], name: str) -> str:
        return f"{mean(arms[name], 'greedy') - mean(arms[''], 'greedy'):+z.3f}" if name in arms else ""

    margins = {task: pooled_margin(arms.values()) for task, arms in tasks.items()}
    header = ["Change", *(f"{task}, ± {margin:.3f}" if margin else task for task, margin in margins.items())]
    return markdown(header, ([name, *(change(arms, name) for arms in tasks.values())] for name in ABLATIONS))


def equal_time_table(results: Path) -> str:
    arms = {name: runs for name, (runs,) in published(results, EQUAL_TIME).get("slots", {}).items()}
    own = arms.get("recommended", {})

    def row(name: str, runs: Runs) -> list[str]:
        return [name, *ends(runs), lead(own, runs) if name in BASELINES and own.keys() & runs.keys() else ""]

    return markdown(["Arm", *ENDS, "Lead of `recommended`"], (row(*item) for item in arms.items()))


def published_tables(results: Path) -> list[str]:
    """Return the tables of docs/results.md."""
    tasks = published(results)
    raced = {task: arms for task, arms in tasks.items() if {"start", "recommended", "uniform"} <= arms.keys()}
    return [
        markdown(
            ["Task", "Baseline", "Times fewer tokens", "Times less CPU time"],
            ([task, name, *savings(arms, name)] for name in BASELINES for task, arms in raced.items() if name in arms),
        ),
        markdown(
            ["Task", "Arm", *ENDS],
            ([task, name, *ends(runs)] for task in tasks for name, arm in tasks[task].items() for runs in arm),
        ),
        markdown(
            ["Task", "Epochs", "Reported gain", "Lead at equal tokens", "Categories better and worse"],
            ([task, *selection(arms)] for task, arms in raced.items()),
        ),
        ablation_table(results),
        equal_time_table(results),
        markdown(
            ["Task", "Times fewer tokens than without replay"],
            ([task, savings(arms, "no replay")[0]] for task, arms in raced.items() if "no replay" in arms),
        ),
    ]


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("results", type=Path)
    arguments.add_argument("--published", action="store_true", help="the tables of the README and docs/results.md")
    options = arguments.parse_args()
    if options.published:
        print(headline(options.results), *published_tables(options.results), sep="\n\n")
    else:
        rows = ([task, split, arm, *ends(runs)] for (task, split, _, arm), runs in read(options.results).items())
        print(markdown(["Task", "Split", "Arm", *ENDS], rows))


if __name__ == "__main__":
    main()
