"""Make the runs of a queue that have no result yet.

    python -m benchmarks.quality.long_races FOLDER KEEP QUEUE

Each line of the file QUEUE is `TASK SEED TOKENS ARM [KEY=JSON ...]`. The file is read again after each run. The
folder KEEP gets the warmed-up models and `results.jsonl`. Several of these commands can share it, and one that is
killed loses only its current run. `python -m benchmarks.quality.long_races.table KEEP/results.jsonl` shows the results.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import shutil
from contextlib import suppress
from pathlib import Path

from filelock import FileLock, Timeout

from benchmarks.common.report import say
from benchmarks.quality.long_races.heldout import accuracies, learning_curve
from benchmarks.quality.long_races.measure import measure
from benchmarks.quality.long_races.tasks import TASKS, Splits, Task
from benchmarks.quality.long_races.trial import Trial
from gvm_stream.common.forks.client import wait_for_imports
from gvm_stream.errors import GvmStreamError
from gvm_stream.forks.owner import WITH_PROCESSORS, fork_server


def warmed_up(task: Task, splits: Splits, keep: Path) -> Path:
    kept, unfinished = keep / task.kept_as, keep / f"{task.kept_as}.new"
    with FileLock(f"{kept}.lock"):
        if not kept.exists():
            for part in task.warm_up(task.model, splits.warm_up):
                part.save_pretrained(unfinished)
            unfinished.rename(kept)
    return kept


def result_of(trial: Trial, folder: Path, own: Path) -> dict[str, object]:
    task = TASKS[trial.task]
    splits, spent = task.splits(folder), {}
    model = warmed_up(task, splits, own.parent) if task.warm_up else Path(task.model)
    if trial.trainer != "start":
        spent, model = measure(trial, model, splits.train, own), own / "model"
    heldout = getattr(splits, trial.split)
    if trial.own_keys.get("learner.keep_checkpoints") == 0:
        spent["curve"] = learning_curve(task, heldout, own / "run")
    return spent | accuracies(task, heldout, model)


def run_once(trial: Trial, folder: Path, keep: Path) -> None:
    """Append the result of a trial, unless there is one or another process is making it."""
    own = keep / hashlib.sha256(str(trial).encode()).hexdigest()[:12]
    with suppress(Timeout), FileLock(f"{own}.lock", timeout=0), (keep / "results.jsonl").open("a+") as results:
        results.seek(0)
        if any(json.loads(line)["trial"] == str(trial) for line in results):
            return
        shutil.rmtree(own, ignore_errors=True)
        own.mkdir()
        try:
            results.write(json.dumps({"trial": str(trial)} | result_of(trial, folder, own)) + "\n")
        except GvmStreamError as error:
            say(f"{trial} has failed: {error}")
        for large in ("model", "run/checkpoints", "run/weights"):
            shutil.rmtree(own / large, ignore_errors=True)


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    for name in ("folder", "keep", "queue"):
        arguments.add_argument(name, type=Path)
    options, seen = arguments.parse_args(), set()
    options.keep.mkdir(parents=True, exist_ok=True)
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    with fork_server(modules=WITH_PROCESSORS) as server:  # so that no run is charged for imports
        wait_for_imports(server)
        while lines := [line for line in options.queue.read_text().splitlines() if line.strip() and line not in seen]:
            seen.add(lines[0])
            run_once(Trial.parse(lines[0]), options.folder, options.keep)


if __name__ == "__main__":
    main()
