"""What lets batches of single rollouts flow: batches in flight, and how often weights are published. Real runs of the
arithmetic example, in turns, so that a machine whose speed changes is as fast for all; batches a second, without the
first ten, over those with `allocation.max_lag = 1` and weights after every batch.

    python -m benchmarks.pacing --json [--rounds 3] [--steps 80]
"""

from __future__ import annotations

import json
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from benchmarks.report import finish, free_address, machine, parser, say

CONFIG = Path(__file__).parents[1] / "examples" / "arithmetic.toml"
FIRST = 10
WAYS = {
    f"max_lag {lag}, weights every {every}": {"allocation.max_lag": lag, "learner.publish_every": every}
    for lag, every in ((1, 1), (2, 1), (4, 1), (2, 2), (4, 4))
}
SMALL = {
    "eval.prompts": 10,
    "eval.samples": 1,
    "eval.every_steps": 0,
    "metrics.port": 0,
    "learner.measure_every": 0,
    "allocation.policy": "cochran",
}


def run(settings: dict[str, Any], folder: Path) -> dict[str, float]:
    given = SMALL | settings | {"run.dir": folder, "stream.address": free_address()}
    command = [sys.executable, "-m", "gvm_stream", "run", str(CONFIG), "--plain"]
    command += [f"--{key}={value}" for key, value in given.items()]
    subprocess.run(command, stdout=subprocess.DEVNULL, check=True)
    report = json.loads((folder / "report.json").read_text())
    steps = report["history"]["steps"]
    return {
        "batches_per_second": (len(steps) - FIRST) / (steps[-1]["seconds"] - steps[FIRST - 1]["seconds"]),
        "mean_lag": report["mean_lag"],
        "learner_waits": statistics.fmean(row["stats"]["wait_seconds"] for row in steps[FIRST:]),
        "learner_works": statistics.fmean(row["stats"]["seconds"] for row in steps[FIRST:]),
    }


def main() -> None:
    arguments = parser(__doc__)
    arguments.add_argument("--rounds", type=int, default=3)
    arguments.add_argument("--steps", type=int, default=80)
    options = arguments.parse_args()
    found: dict[str, list[dict[str, float]]] = {way: [] for way in WAYS}
    with tempfile.TemporaryDirectory(prefix="gvm-pacing-") as folder:
        for number in range(options.rounds):
            for way, settings in WAYS.items():
                place = Path(folder) / f"{number}-{way.replace(' ', '-')}"
                found[way].append(run(settings | {"run.steps": options.steps, "run.seed": number}, place))
                say(f"{way}: {found[way][-1]['batches_per_second']:.2f} batches/s")
    base = found[next(iter(WAYS))]
    ways = {
        way: {key: statistics.median(row[key] for row in rows) for key in rows[0]}
        | {
            "over_the_first": statistics.median(
                row["batches_per_second"] / first["batches_per_second"] for row, first in zip(rows, base, strict=True)
            )
        }
        for way, rows in found.items()
    }
    finish({"benchmark": "pacing", "machine": machine(), "ways": ways}, as_json=options.json)


if __name__ == "__main__":
    main()
