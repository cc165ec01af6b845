"""The cost in accuracy of the lags, the rare weight updates and the larger batches that keep GPUs busy.

python -m benchmarks.quality.long_races.lag > QUEUE
python -m benchmarks.quality.long_races.lag --table KEEP/results.jsonl
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator
from pathlib import Path
from statistics import fmean

from benchmarks.quality.long_races.results import lead, read
from benchmarks.quality.long_races.table import markdown
from benchmarks.quality.long_races.trial import UNTUNED, Trial
from benchmarks.quality.long_races.untuned import SEEDS, TOKENS

TASKS = ("arithmetic", "roles")


def arm(lag: int, every: int, more: str = "") -> str:
    keys = f'allocation.carry_over=true producer.kv_policy="keep" allocation.max_lag={lag}'
    return f"{UNTUNED} {keys} learner.publish_every={every} {more}".strip()


ARMS = {
    "lag 1": UNTUNED,
    "lag 4": arm(4, 1),
    "lag 8, weights every 6 batches": arm(8, 6),
    "the same with two steps per batch": arm(8, 6, "learner.mini_batches=2"),
    "twice the batch, lag 4, weights every 3": arm(4, 3, "allocation.prompts_per_step=64"),
}


def table(results: Path) -> str:
    found = read(results)

    def rows(task: str) -> Iterator[list[str]]:
        usual = found[task, "proof", TOKENS[task], UNTUNED]
        for name, keys in ARMS.items():
            if runs := found.get((task, "proof", TOKENS[task], keys)):
                lag, greedy = (fmean(run[figure] for run in runs.values()) for figure in ("mean_lag", "greedy"))
                yield [task, name, str(len(runs)), f"{lag:.1f}", f"{greedy:.3f}", lead(runs, usual) * (runs != usual)]

    header = "Task", "Setting", "Seeds", "Mean lag", "Greedy accuracy", "Difference from lag 1"
    return markdown(header, (row for task in TASKS for row in rows(task)))


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("--table", type=Path, metavar="RESULTS")
    results = arguments.parse_args().table
    trials = [Trial(task, seed, TOKENS[task], keys) for task in TASKS for seed in SEEDS[:3] for keys in ARMS.values()]
    print(table(results) if results else "\n".join(map(str, trials)))


if __name__ == "__main__":
    main()
