"""One run of the race on a GPU. It prints a line of JSON with its figures.

    python -m benchmarks.gpu.race ARM TASK MODEL DATA FOLDER [--steps N] [--seed N] [KEY=JSON ...]

The keys go to the arm's trainer. Starting vLLM is mostly work for the CPU, so runs of TRL and of the floors may start
together: they are timed in turn if `--turn` names the same file.
"""

from __future__ import annotations

import argparse
import json
import time
from importlib import import_module
from pathlib import Path

from benchmarks.gpu.race.tasks import TASKS
from benchmarks.gpu.race.trial import Trial

ARMS = {
    "train": ("ours", "by_train"),
    "command": ("ours", "by_command"),
    "trl": ("with_trl", "run"),
    "engine": ("floor", "engine"),
    "learner": ("floor", "learner"),
}
"""Module and function of each arm. Only its own is imported, since imports count as start-up."""


def main() -> None:
    started = time.time()
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("arm", choices=ARMS)
    parser.add_argument("task", choices=TASKS)
    parser.add_argument("model")
    parser.add_argument("data", type=Path, help="folder with gsm8k/ and svamp/")
    parser.add_argument("folder", type=Path, help="new folder for the run")
    parser.add_argument("keys", nargs="*")
    parser.add_argument("--steps", type=int, default=30)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--turn", type=Path)
    given = parser.parse_intermixed_args()
    given.folder.mkdir(parents=True)
    keys = {key: json.loads(value) for key, value in (word.split("=", 1) for word in given.keys)}
    trial = Trial(
        task=TASKS[given.task](given.data),
        model=given.model,
        steps=given.steps,
        seed=given.seed,
        folder=given.folder.resolve(),
        keys=keys,
        turn=given.turn,
        started=started,
    )
    module, function = ARMS[given.arm]
    figures = getattr(import_module(f"benchmarks.gpu.race.{module}"), function)(trial)
    line = {"arm": given.arm, "task": given.task, "model": Path(given.model).name, "seed": given.seed, "keys": keys}
    print(json.dumps(line | figures), flush=True)


if __name__ == "__main__":
    main()
