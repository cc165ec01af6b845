"""Print the results of the bench as Markdown.

python -m benchmarks.quality.learning_rates.table KEEP/results.jsonl
"""

from __future__ import annotations

import json
import sys
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

from benchmarks.quality.learning_rates.cases import CASES, PROOF_SEEDS, Case, Results
from benchmarks.quality.long_races.results import interval
from benchmarks.quality.long_races.table import markdown

COLUMNS = "Case", "Start", "Best fixed rate", "Its accuracy", "Measured rate", "Its accuracy", "Share of the rise"


class Outcome(NamedTuple):
    """Greedy held-out scores of a case, with one entry for each seed that both arms have."""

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
    """Return None unless the case has a seed with both arms."""
    if not (best := case.best_rate(results)):
        return None
    arms = [[results.get(str(trial)) for trial in (case.fixed(s, best), case.untuned(s))] for s in PROOF_SEEDS]
    if not (pairs := [*filter(all, arms)]):
        return None
    fixed, untuned = zip(*pairs, strict=True)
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
