"""Print the results of a queue, with 95 % intervals over seeds, and the verdicts against the control.

python -m benchmarks.quality.long_races.table RESULTS
"""

from __future__ import annotations

import argparse
import math
from collections.abc import Iterable, Sequence
from pathlib import Path

from benchmarks.quality.long_races.control import verdicts
from benchmarks.quality.long_races.results import Runs, Saving, interval, mean, read

GPU = "GPU seconds, calculated"
ENDS = "Seeds", "Thousand tokens", "CPU seconds", GPU, "Greedy", "Sampled", "pass@8"


def markdown(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a table without its empty columns."""
    columns = [(name, "---", *cells) for name, *cells in zip(header, *rows, strict=True) if any(cells) or not cells]
    return "\n".join(f"| {' | '.join(row)} |" for row in zip(*columns, strict=True))


def on_gpu(runs: Runs) -> str:
    """Return the mean of the calculated GPU seconds; empty unless all runs have counted their tokens."""
    return f"{mean(runs, 'gpu_seconds'):.1f}" * all("gpu_seconds" in run for run in runs.values())


def ends(runs: Runs) -> list[str]:
    costs = (
        f"{cost:.{int(cost < 10)}f}" if cost else "" for cost in (mean(runs, "tokens") / 1000, mean(runs, "seconds"))
    )
    greedy = interval([run["greedy"] for run in runs.values()])
    return [str(len(runs)), *costs, on_gpu(runs), greedy, *(f"{mean(runs, key):.2f}" for key in ("sampled", "pass"))]


def ratio(found: Saving) -> str:
    """Return a saving with its interval. It is uncertain if an end of that lies beyond the measured budgets."""
    if not found.times:
        return "not reached"
    if not found.high:  # a single seed
        return f"{found.times:.1f}"
    if not found.low or found.high == math.inf:
        return f"{found.times:.1f}, uncertain"
    return f"{found.times:.1f} ({found.low:.1f} to {found.high:.1f})"


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("results", type=Path)
    arms = read(arguments.parse_args().results)
    rows = ([task, split, arm, *ends(runs)] for (task, split, _, arm), runs in arms.items())
    print(markdown(["Task", "Split", "Arm", *ENDS], rows), *verdicts(arms), sep="\n")


if __name__ == "__main__":
    main()
