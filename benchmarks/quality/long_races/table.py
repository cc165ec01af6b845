"""Print the results of a queue, with 95 % intervals over seeds.

    python -m benchmarks.quality.long_races.table RESULTS [--published | --compare TASK ARM BASELINE [--split tuning]]

A comparison says how many times the tokens and CPU seconds of ARM the BASELINE takes to its own final accuracy.
`missed` counts the runs of ARM that never reach that, and `early` the runs that have it at their first evaluation. The
accuracies, `pass` and `kinds` are ARM's leads.
"""

from __future__ import annotations

import argparse
import json
from collections.abc import Iterable, Sequence
from pathlib import Path
from statistics import fmean

from benchmarks.quality.long_races.published import ARMS
from benchmarks.quality.long_races.results import SECONDS, TOKENS, Runs, compare, interval, published, read
from gvm_stream.commands.compare.intervals import RatioInterval

ENDS = "Seeds", "Accuracy", "pass@8", "Batches", "Generated tokens", "CPU seconds"
DIFFERENCES = "Accuracy", "pass@8", "Accuracy at equal CPU time", "Times fewer tokens", "Times less CPU time"


def markdown(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    return "\n".join(f"| {' | '.join(row)} |" for row in (header, ["---"] * len(header), *rows))


def ends(by_seed: Runs) -> list[str]:
    runs = list(by_seed.values())
    spent = [(run["batches"], run["curve"][-1][TOKENS], run["curve"][-1][SECONDS]) for run in runs if "curve" in run]
    costs = [f"{fmean(column):,.0f}" for column in zip(*spent, strict=True)] or [""] * 3
    return [str(len(runs)), *(interval([run[key] for run in runs]) for key in ("accuracy", "pass")), *costs]


def differences(arm: Runs, baseline: Runs) -> list[str]:
    """Return the cells of a comparison. It has no savings if most runs miss the baseline's accuracy, or if a run
    has it at its first evaluation."""
    found = compare(arm, baseline)
    lacking = "not reached" if 2 * found["missed"] > found["seeds"] else "not measured" if found["early"] else ""
    savings = [lacking or _ratio(found[key]) for key in ("tokens", "seconds")]
    return [found["accuracy"], found["pass"], found["accuracy_at_equal_seconds"] or "not measured", *savings]


def _ratio(ratio: RatioInterval) -> str:
    return f"{ratio['times']:.2f}" + (" ({:.2f} to {:.2f})".format(*ratio["interval"]) if ratio["interval"] else "")


def published_tables(results: Path) -> list[str]:
    """Return the tables of docs/results.md: where each arm ends, and how it differs from its baselines."""
    tasks = published(results)
    arms = [(task, name, runs) for task, named in tasks.items() for name, runs in named.items()]
    pairs = [
        [task, name, other, *differences(runs, tasks[task][other])]
        for task, name, runs in arms
        for other in ARMS[task][name].baselines
        if runs.keys() & tasks[task].get(other, {})
    ]
    return [
        markdown(["Task", "Arm", *ENDS], ([task, name, *ends(runs)] for task, name, runs in arms)),
        markdown(["Task", "Arm", "Baseline", *DIFFERENCES], pairs),
    ]


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("results", type=Path)
    view = arguments.add_mutually_exclusive_group()
    view.add_argument("--published", action="store_true", help="the tables of docs/results.md")
    view.add_argument("--compare", nargs=3, metavar=("TASK", "ARM", "BASELINE"), help="published names, or keys")
    arguments.add_argument("--split", choices=["proof", "tuning"], default="proof", help="of the comparison")
    options = arguments.parse_args()
    arms = read(options.results)
    if options.published:
        print(*published_tables(options.results), sep="\n\n")
    elif options.compare:
        task, *names = options.compare
        named = published(options.results).get(task, {}) if options.split == "proof" else {}
        arm, baseline = (named.get(name) or arms.get((task, options.split, name), {}) for name in names)
        if not arm.keys() & baseline.keys():
            arguments.error(f"{options.results} has no {options.split} seed of {task} for both of {names}")
        print(json.dumps(compare(arm, baseline), ensure_ascii=False, indent=1))
    else:
        print(markdown(["Task", "Split", "Arm", *ENDS], ([*names, *ends(runs)] for names, runs in arms.items())))


if __name__ == "__main__":
    main()
