"""Trains the agent of examples/sqlite_agent with `recommended` and with uniform groups, and counts the episodes.

    python -m benchmarks.sqlite_agent FOLDER [--seeds 0 1 2] [--arms recommended uniform] [--target 0.6]

Each run of `recommended` is killed after its first checkpoint, and resumed. `uniform` differs only in its allocation
policy. Runs that have a result in FOLDER are not made again, and `--seeds` without a seed only summarises these.
"""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import Any

import psutil

from benchmarks.report import finish, free_address, machine, parser, say
from gvm_stream.commands.compare.intervals import mean_interval, ratio_interval
from gvm_stream.files import checkpoint_folders

ARMS = {"recommended": {}, "uniform": {"allocation.policy": "uniform"}}
COMMON = {"run.recipe": "recommended", "eval.every_steps": 2, "metrics.port": 0}


def kill_after_checkpoint(process: subprocess.Popen[bytes], run: Path) -> None:
    while process.returncode is None and not any(step for step, _ in checkpoint_folders(run / "checkpoints")):
        with suppress(subprocess.TimeoutExpired):
            process.wait(1)
    if process.returncode is None:
        tree = [root := psutil.Process(process.pid), *root.children(recursive=True)]
        for one in tree:
            with suppress(psutil.NoSuchProcess):
                one.kill()
        psutil.wait_procs(tree, 10)


def train(folder: Path, arm: str, seed: int) -> dict[str, Any]:
    run, keys = folder / f"{arm}-{seed}", COMMON | ARMS[arm] | {"run.seed": seed, "stream.address": free_address()}
    command = [sys.executable, "-m", "examples.sqlite_agent", folder, "--name", run.name, "--config", json.dumps(keys)]
    with run.with_suffix(".log").open("a") as log:
        if arm == "recommended" and not checkpoint_folders(run / "checkpoints"):
            with subprocess.Popen(command, stdout=log, stderr=log) as process:
                kill_after_checkpoint(process, run)
        subprocess.run(command, stdout=log, stderr=log, check=True)
    report = json.loads((run / "report.json").read_bytes())
    episodes = {0: 0} | {batch["step"] + 1: batch["rollouts"] for batch in report["history"]["steps"]}
    curve = {episodes[one["step"]]: one["reward"] for one in report["history"]["evaluations"]}
    kept = ("heldout_reward", "heldout_reward_standard_error", "heldout_samples", "faults", "rollouts_by_fate")
    return {"seed": seed, "curve": sorted(curve.items()), **{key: report[key] for key in kept}}


def episodes_needed(curve: list[tuple[int, float]], target: float) -> float | None:
    """Return the number of training episodes at which the held-out reward first rises to the target, interpolated."""
    for (before, low), (after, high) in pairwise(curve):
        if low < target <= high:
            return before + (after - before) * (target - low) / (high - low)
    return None


def summary(runs: list[dict[str, Any]], target: float) -> dict[str, Any]:
    """Return means with their 95 % intervals over seeds. That of the episodes needs all runs to reach the target."""
    needed = [episodes_needed(run["curve"], target) for run in runs]
    found = {"runs": runs, "episodes": needed}
    if len(runs) > 1:
        found["rise"] = mean_interval([run["heldout_reward"][1] - run["heldout_reward"][0] for run in runs])
        found["mean_episodes"] = mean_interval(needed) if all(needed) else None
    return found


def main() -> None:
    arguments = parser(__doc__)
    arguments.add_argument("folder", type=Path)
    arguments.add_argument("--seeds", type=int, nargs="*", default=[0, 1, 2])
    arguments.add_argument("--arms", nargs="+", choices=ARMS, default=[*ARMS])
    arguments.add_argument("--target", type=float, default=0.6, help="the held-out reward up to which episodes count")
    options = arguments.parse_args()
    (folder := options.folder).mkdir(parents=True, exist_ok=True)
    for seed in options.seeds:
        for arm in options.arms:
            if not (file := folder / f"{arm}-{seed}.json").exists():
                say(f"{arm}, seed {seed}: see {file.with_suffix('.log')}")
                file.write_text(json.dumps(train(folder, arm, seed)))
                shutil.rmtree(file.with_suffix("") / "checkpoints")
    found = {
        arm: summary([json.loads(file.read_bytes()) for file in sorted(folder.glob(f"{arm}-*.json"))], options.target)
        for arm in ARMS
    }
    if all(one.get("mean_episodes") for one in found.values()):
        ratio = ratio_interval(found["uniform"]["episodes"], found["recommended"]["episodes"], paired=False)
        found["uniform_over_recommended"] = ratio
    finish({"machine": machine(), "target": options.target, **found}, as_json=options.json)


if __name__ == "__main__":
    main()
