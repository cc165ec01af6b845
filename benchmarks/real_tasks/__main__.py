"""SmolLM2-135M-Instruct on three tasks from public data, whose original files are in FOLDER (benchmarks/README.md).

    python -m benchmarks.real_tasks FOLDER --json [--tasks slots calls word_problems] [--measure NAME]

learning: held-out accuracy before and after `--steps` batches of `gvm_stream.train` with its defaults.
cost: its CPU seconds for `--steps` batches, over those of a plain loop. Neither evaluates; start-up counts.
time: wall seconds to an accuracy, beside TRL's GRPOTrainer.
With `--keep DIR`, finished runs are not made again.
"""

from __future__ import annotations

import json
import os
import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from benchmarks.real_tasks.race import GROUPS_OF_FOUR, Race, train_command
from benchmarks.real_tasks.tasks import TASKS
from benchmarks.report import finish, machine, parser, say


def timed(command: Sequence[str]) -> dict[str, float]:
    """Return the seconds of a command with all its processes."""
    started, before = time.perf_counter(), sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
    subprocess.run(command, stdout=sys.stderr, check=True)
    cpu = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - before
    return {"cpu_seconds": cpu, "seconds": time.perf_counter() - started}


def train(folder: Path, name: str, keys: dict[str, Any]) -> dict[str, float]:
    with tempfile.TemporaryDirectory() as own:
        seconds = timed(train_command(folder, name, run := Path(own, "run"), keys))
        report = json.loads((run / "report.json").read_bytes())
    return seconds | {key: report[key] for key in ("heldout_before", "heldout_after", "rollouts")}


def cost(folder: Path, name: str, steps: int) -> dict[str, Any]:
    ours = train(folder, name, GROUPS_OF_FOUR | {"run.steps": steps, "eval.prompts": 1})
    plain = timed([sys.executable, "-m", "benchmarks.real_tasks.plain_loop", str(folder), name, str(steps)])
    return {
        "train": {key: ours[key] for key in plain},
        "plain_loop": plain,
        "ratio": ours["cpu_seconds"] / plain["cpu_seconds"],
    }


def main() -> None:
    arguments = parser(__doc__)
    arguments.add_argument("folder", type=Path)
    arguments.add_argument("--tasks", nargs="+", choices=TASKS, default=list(TASKS))
    arguments.add_argument("--measure", choices=("learning", "cost", "time"), default="learning")
    arguments.add_argument("--steps", type=int, default=8, help="batches, for learning and cost (default: 8)")
    arguments.add_argument("--seeds", type=int, nargs="+", default=[0, 1, 2], help="for time")
    arguments.add_argument("--tune", action="store_true", help="for time: try every setting first, with another seed")
    arguments.add_argument("--keep", type=Path, help="a folder for the curves of finished runs")
    options, tasks = arguments.parse_args(), {}
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    for name in options.tasks:
        TASKS[name].rows(options.folder)  # says at once if a file is missing
    for name in options.tasks:
        if options.measure == "learning":
            tasks[name] = train(options.folder, name, {"run.steps": options.steps, "eval.prompts": 128})
        elif options.measure == "cost":
            tasks[name] = cost(options.folder, name, options.steps)
        else:
            with tempfile.TemporaryDirectory() as own:
                tasks[name] = Race(options.folder, name, options.keep or Path(own)).result(
                    options.seeds, tune=options.tune
                )
        say(f"{name}: {tasks[name]}")
    result = {"benchmark": "real_tasks", "measure": options.measure, "machine": machine(), "tasks": tasks}
    finish(result, as_json=options.json)


if __name__ == "__main__":
    main()
