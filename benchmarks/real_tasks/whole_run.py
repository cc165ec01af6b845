"""CPU seconds of `gvm_stream.train` with its defaults, with start-up, evaluations and checkpoints, over those of the
release in the checkout OLDER.

    python -m benchmarks.real_tasks.whole_run FOLDER OLDER KEEP --json

The runs are kept in the folder KEEP, and are not made again.
"""

from __future__ import annotations

import json
import os
import resource
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

from benchmarks.report import finish, machine, parser, say

CALL = """
import sys, pathlib, gvm_stream
from benchmarks.real_tasks.tasks import MODEL, TASKS
folder, name, steps, run = sys.argv[1:]
rows, heldout = TASKS[name].rows(pathlib.Path(folder))
config = {"sampling.max_tokens": TASKS[name].max_tokens, "run.steps": int(steps), "metrics.port": 0}
gvm_stream.train(MODEL, rows, TASKS[name].reward, eval_data=heldout[:400], output_dir=run, config=config)
"""


def measure(checkout: Path, folder: Path, task: str, steps: int, run: Path) -> dict[str, Any]:
    if not (kept := run.with_suffix(".json")).exists():
        command = [sys.executable, "-c", CALL, str(folder.resolve()), task, str(steps), str(run.resolve())]
        environment = os.environ | {"PYTHONPATH": str(checkout.resolve()), "PYTHONDONTWRITEBYTECODE": ""}
        started, before = time.perf_counter(), sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
        subprocess.run(command, cwd=checkout, env=environment, stdout=sys.stderr, check=True)
        cpu = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - before
        kept.write_text(json.dumps({"cpu_seconds": cpu, "seconds": time.perf_counter() - started}))
    report = json.loads((run / "report.json").read_bytes())
    return {key: report[key] for key in ("heldout_before", "heldout_after", "tokens")} | json.loads(kept.read_bytes())


def main() -> None:
    arguments = parser(__doc__)
    for name in ("folder", "older", "keep"):
        arguments.add_argument(name, type=Path)
    arguments.add_argument("--task", default="slots")
    arguments.add_argument("--steps", type=int, default=100)
    options, runs = arguments.parse_args(), {}
    for name, checkout in {"older": options.older, "now": Path(__file__).parents[2]}.items():
        run = options.keep / f"{options.task}-{options.steps}-{name}"
        runs[name] = measure(checkout, options.folder, options.task, options.steps, run)
        say(f"{name}: {runs[name]}")
    ratio = runs["now"]["cpu_seconds"] / runs["older"]["cpu_seconds"]
    finish({"benchmark": "whole_run", "machine": machine(), "ratio": ratio} | runs, as_json=options.json)


if __name__ == "__main__":
    main()
