"""Does a run in bfloat16 end level with one in float32, also at a rate whose steps bfloat16 cannot resolve?

python -m benchmarks.quality.long_races.precision > QUEUE
python -m benchmarks.quality.long_races.precision --table KEEP/results.jsonl
"""

from __future__ import annotations

from itertools import product
from pathlib import Path

from benchmarks.quality.long_races.command import print_queue_or_tables
from benchmarks.quality.long_races.results import interval, lead, read
from benchmarks.quality.long_races.table import markdown
from benchmarks.quality.long_races.trial import UNTUNED, Trial

TASK, SEEDS, DTYPES = "noisy_bfloat16", range(201, 211), ("float32", "bfloat16")
RATES = {"3e-6": (250_000, " learner.lr=3e-06"), "measured": (125_000, "")}
"""The generated tokens and the key of the runs at each learning rate."""


def arm(dtype: str, key: str) -> str:
    return f'{UNTUNED} model.dtype="{dtype}"{key}'


def trials() -> list[Trial]:
    every = product(RATES.values(), SEEDS, DTYPES)
    runs = (Trial(TASK, seed, tokens, arm(dtype, key)) for (tokens, key), seed, dtype in every)
    return [Trial(TASK, SEEDS[0], 0, "start"), *runs]


def table(results: Path) -> str:
    found = read(results)
    start = found[TASK, "proof", 0, "start"][SEEDS[0]]["greedy"]
    rows = []
    for rate, (tokens, key) in RATES.items():
        arms = {dtype: found[TASK, "proof", tokens, arm(dtype, key)] for dtype in DTYPES}
        for dtype, runs in arms.items():
            greedy = interval([run["greedy"] for run in runs.values()])
            ahead = "" if dtype == "float32" else lead(runs, arms["float32"])
            rows.append([rate, dtype, str(len(runs)), f"{start:.3f}", greedy, ahead])
    return markdown(("Learning rate", "`model.dtype`", "Seeds", "Start", "Greedy", "Lead"), rows)


if __name__ == "__main__":
    print_queue_or_tables(__doc__, trials, table)
