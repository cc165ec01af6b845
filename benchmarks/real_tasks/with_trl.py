"""One run of TRL's GRPOTrainer: `python -m benchmarks.real_tasks.with_trl FOLDER TASK SEED SETTING FILE SECONDS`.

See `trl_run.train` for what it does with FILE every so many SECONDS. With one thread, these are CPU seconds.
"""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path

from benchmarks.real_tasks.tasks import MODEL, TASKS
from benchmarks.trl_run import TrlSetting, train


def main(folder: str, name: str, seed: str, setting: str, file: str, seconds: str) -> None:
    task = TASKS[name]

    def reward(completions: list[list[dict[str, str]]], answer: list[str], **_: object) -> list[float]:
        return [task.reward(said[0]["content"], gold) for said, gold in zip(completions, answer, strict=True)]

    rows, chosen = task.rows(Path(folder))[0], TrlSetting(*json.loads(setting))
    clock, interval = time.process_time if chosen.threads == 1 else time.perf_counter, float(seconds)
    train(MODEL, rows, reward, task.max_tokens, chosen, seed=int(seed), file=Path(file), interval=interval, clock=clock)


if __name__ == "__main__":
    main(*sys.argv[1:])
