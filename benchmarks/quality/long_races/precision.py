"""Does a run in bfloat16 end level with one in float32, at a rate whose steps bfloat16 cannot resolve?

python -m benchmarks.quality.long_races.precision > QUEUE
python -m benchmarks.quality.long_races.precision --table KEEP/results.jsonl
"""

from __future__ import annotations

from pathlib import Path

from benchmarks.quality.long_races.command import print_queue_or_tables
from benchmarks.quality.long_races.results import interval, lead, read
from benchmarks.quality.long_races.table import markdown
from benchmarks.quality.long_races.trial import UNTUNED, Trial

TASK, TOKENS, SEEDS = "noisy_bfloat16", 250_000, range(201, 211)
ARMS = {dtype: f'{UNTUNED} model.dtype="{dtype}" learner.lr=3e-06' for dtype in ("float32", "bfloat16")}


def trials() -> list[Trial]:
    runs = (Trial(TASK, seed, TOKENS, arm) for seed in SEEDS for arm in ARMS.values())
    return [Trial(TASK, SEEDS[0], 0, "start"), *runs]


def table(results: Path) -> str:
    found = read(results)
    start = found[TASK, "proof", 0, "start"][SEEDS[0]]["greedy"]
    arms, rows = {dtype: found[TASK, "proof", TOKENS, arm] for dtype, arm in ARMS.items()}, []
    for dtype, runs in arms.items():
        greedy = interval([run["greedy"] for run in runs.values()])
        ahead = "" if dtype == "float32" else lead(runs, arms["float32"])
        rows.append([dtype, str(len(runs)), f"{start:.3f}", greedy, ahead])
    return markdown(("`model.dtype`", "Seeds", "Start", "Greedy", "Lead"), rows)


if __name__ == "__main__":
    print_queue_or_tables(__doc__, trials, table)
