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
from benchmarks.quality.long_races.table import markdown

COLUMNS = "Case", "Start", "Best fixed rate", "Its accuracy", "Measured rate", "Its accuracy", "Share of the rise"


class Outcome(NamedTuple):
    """Greedy held-out scores of a case, with one entry for each seed."""

    start: float
    best_rate: float
    fixed: list[float]
    measured_rate: float
    untuned: list[float]

    @property
    def share(self) -> float:
        """Rise of the untuned call over that of the best fixed rate."""
        return (fmean(self.untuned) - self.start) / (fmean(self.fixed) - self.start)


def read(results: Path) -> Results:
    return {run["trial"]: run for run in map(json.loads, results.read_text().splitlines())}


def outcome(case: Case, results: Results) -> Outcome | None:
    """Return None unless the case has all its runs."""
    if not (best := case.search(results)[1]) or any(str(trial) not in results for trial in case.trials(results)):
        return None
    fixed, untuned = ([results[str(trial)] for trial in trials] for trials in (case.fixed(best), case.untuned()))
    return Outcome(
        results[str(case.start)]["greedy"],
        best,
        [run["greedy"] for run in fixed],
        fmean(run["lr"] for run in untuned),
        [run["greedy"] for run in untuned],
    )


def table(results: Results) -> str:
    outcomes = {name: found for name, case in CASES.items() if (found := outcome(case, results))}
    return markdown(COLUMNS, (_row(name, found) for name, found in outcomes.items()))


def _row(name: str, found: Outcome) -> list[str]:
    return [
        *(name, f"{found.start:.3f}", f"{found.best_rate:.1e}", interval(found.fixed)),
        *(f"{found.measured_rate:.1e}", interval(found.untuned), f"{found.share:.2f}"),
    ]


if __name__ == "__main__":
    print(table(read(Path(sys.argv[1]))))
