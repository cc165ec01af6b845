"""Print the results of the bench as Markdown.

python -m benchmarks.quality.learning_rates.table KEEP/results.jsonl
"""

from __future__ import annotations

import json
import sys
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

from benchmarks.quality.learning_rates.cases import CASES, Case, Results
from benchmarks.quality.long_races.results import interval

COLUMNS = (
    *("Case", "Seeds", "Start", "Best fixed rate", "Its score", "Measured rate", "Its score", "Share of the rise"),
    "Tenfold rate: warned at batch",
)


class Outcome(NamedTuple):
    """Greedy held-out scores of a case, with one entry for each seed that both arms have."""

    start: float
    best_rate: float
    fixed: list[float]
    measured_rate: float
    untuned: list[float]
    warned_at: int | str
    """Batch at which ten times the best rate got a warning, or why there is none."""
    false_warnings: int
    """Number of runs with the best rate that got one."""

    @property
    def share(self) -> float:
        """Rise of the untuned call over that of the best fixed rate."""
        return (fmean(self.untuned) - self.start) / (fmean(self.fixed) - self.start)


def read(results: Path) -> Results:
    return {run["trial"]: run for run in map(json.loads, results.read_text().splitlines())}


def outcome(case: Case, results: Results) -> Outcome | None:
    """Return None unless the case has a seed with both arms."""
    if not (best := case.best_rate(results)):
        return None
    arms = [[results.get(str(trial)) for trial in (case.fixed(s, best), case.untuned(s))] for s in case.proof_seeds()]
    if not (pairs := [*filter(all, arms)]):
        return None
    fixed, untuned = zip(*pairs, strict=True)
    return Outcome(
        results[str(case.start)]["greedy"],
        best,
        [run["greedy"] for run in fixed],
        fmean(run["peak_lr"] for run in untuned),
        [run["greedy"] for run in untuned],
        results.get(str(case.tenfold(best)), {"warned_at": "not run"})["warned_at"] or "never",
        sum(run["warned_at"] is not None for run in fixed),
    )


def table(results: Results) -> str:
    outcomes = {name: found for name, case in CASES.items() if (found := outcome(case, results))}
    rows = [COLUMNS, ["---"] * len(COLUMNS), *(_row(name, found) for name, found in outcomes.items())]
    lines = ["| " + " | ".join(row) + " |" for row in rows]
    return "\n".join([*lines, "", _totals([*outcomes.values()])] if outcomes else lines)


def _row(name: str, found: Outcome) -> list[str]:
    return [
        *(name, str(len(found.fixed)), f"{found.start:.3f}", f"{found.best_rate:.1e}", interval(found.fixed)),
        *(f"{found.measured_rate:.1e}", interval(found.untuned), f"{found.share:.2f}", str(found.warned_at)),
    ]


def _totals(outcomes: list[Outcome]) -> str:
    runs = sum(len(found.untuned) for found in outcomes)
    below = sum(score < found.start for found in outcomes for score in found.untuned)
    share, warned = fmean(found.share for found in outcomes), sum(found.false_warnings for found in outcomes)
    return (
        f"The mean share of the rise is {share:.2f}. Of {runs} untuned runs, {below} ended below their start. Of as "
        f"many with the best rate, {warned} got a warning."
    )


if __name__ == "__main__":
    print(table(read(Path(sys.argv[1]))))
