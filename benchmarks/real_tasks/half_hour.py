"""Time on `slots` to the held-out accuracy that TRL's GRPOTrainer has after 30 minutes on one core.

    python -m benchmarks.real_tasks.half_hour FOLDER KEEP --json

Times are CPU seconds of all processes, which is the wall time on one core that does nothing else. `gvm_stream.train`
has its defaults and is charged for its start-up; TRL is not. Neither is charged for evaluations. Finished runs are
kept in the folder KEEP, and are not made again.
"""

from __future__ import annotations

import json
import os
import statistics
import tempfile
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path

from benchmarks.published import published
from benchmarks.real_tasks.judge import Judge
from benchmarks.real_tasks.race import train_command
from benchmarks.real_tasks.tasks import TASKS
from benchmarks.report import finish, free_address, machine, parser, say
from benchmarks.trl_run import TrlSetting, pauses
from gvm_stream.commands.compare.curves import LearningCurve
from gvm_stream.commands.compare.intervals import mean_interval

TRL = TrlSetting(4, 8, 1, 2e-5, threads=1), TrlSetting(4, 32, 1, 2e-5, threads=1)
"""The best setting of the short runs of `race.py`, and one with the rollouts of an optimiser step of `train`. The first
seed chooses between them."""
TRL_SECONDS = 900, 1800
"""The times at which TRL is judged."""
OURS = 360, 200
"""Seconds of a run, and between the weights that are judged."""
JUDGED = 200, 4
"""Held-out prompts, and samples of each."""


def trl_weights(folder: Path, setting: TrlSetting, seed: int, own: Path) -> Iterator[tuple[float, Path]]:
    file = own / "weights.safetensors"
    arguments = ["benchmarks.real_tasks.with_trl", folder, "slots", seed, json.dumps(setting), file, TRL_SECONDS[0]]
    for seconds, _ in zip(TRL_SECONDS, pauses(list(map(str, arguments))), strict=False):
        yield seconds, file


def our_weights(folder: Path, seed: int, own: Path) -> Iterable[tuple[float, Path]]:
    keys = {"run.seed": seed, "run.steps": 10_000, "eval.prompts": 1, "stream.address": free_address()}
    command = train_command(folder, "slots", own / "run", keys)
    return published(command, own / "run", *OURS, cpu=True).items()


def curve(kept: Path, judge: Judge, weights: Callable[[Path], Iterable[tuple[float, Path]]]) -> list[list[float]]:
    """Return [seconds, accuracy] of the run that `weights` makes in a folder."""
    if not kept.exists():
        with tempfile.TemporaryDirectory() as own:
            kept.write_text(json.dumps([[round(seconds), judge(file)] for seconds, file in weights(Path(own))]))
    say(f"{kept.stem}: {kept.read_text()}")
    return json.loads(kept.read_text())


def main() -> None:
    arguments = parser(__doc__)
    for name in ("folder", "keep"):
        arguments.add_argument(name, type=Path)
    for name in ("--seeds", "--trl-seeds"):
        arguments.add_argument(name, type=int, nargs="+", default=[0, 1, 2])
    options = arguments.parse_args()
    options.keep.mkdir(parents=True, exist_ok=True)
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    judge = Judge(TASKS["slots"], options.folder, *JUDGED)

    def of_trl(setting: TrlSetting, seed: int) -> list[list[float]]:
        kept = options.keep / f"trl-{setting.rows}-{seed}.json"
        return curve(kept, judge, partial(trl_weights, options.folder, setting, seed))

    tried = {setting: of_trl(setting, options.trl_seeds[0])[-1][1] for setting in TRL}
    trl = [of_trl(max(tried, key=tried.__getitem__), seed) for seed in options.trl_seeds]
    ours = [
        curve(options.keep / f"ours-{seed}.json", judge, partial(our_weights, options.folder, seed))
        for seed in options.seeds
    ]
    target = statistics.fmean(points[-1][1] for points in trl)
    ours = [[[0, judge.at_start], *points] for points in ours]
    seconds = [LearningCurve(*zip(*points, strict=True), [1] * len(points)).cost_to(target) for points in ours]
    result = {"target": target, "tuning": [*tried.items()], "trl": trl, "ours": ours, "seconds": seconds}
    if all(seconds):
        result["times_faster"] = mean_interval([TRL_SECONDS[-1] / one for one in seconds])
    finish({"benchmark": "half_hour", "machine": machine()} | result, as_json=options.json)


if __name__ == "__main__":
    main()
