"""The learning curve of a trial, by generated tokens and CPU seconds."""

from __future__ import annotations

import json
import os
import statistics
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

from benchmarks.long_races.heldout import HeldOut
from benchmarks.long_races.tasks import TASKS
from benchmarks.long_races.trial import Trial
from benchmarks.published import cpu_seconds

SHARES = 0.1, 0.2, 0.4, 0.6, 0.8
"""Shares of a run's tokens after which its weights are evaluated, besides the last ones."""
CURVE_SAMPLES, LAST_SAMPLES = 2, 8


def measure(trial: Trial, folder: Path, model: Path, heldout: HeldOut, own: Path) -> dict[str, Any]:
    """Make the run in the empty folder `own`. Raise CalledProcessError if it fails."""
    command = [sys.executable, "-m", "benchmarks.long_races.trial", folder, model, own / "run", trial]
    seconds = _keep_weights(list(map(str, command)), own, TASKS[trial.task].keep_every)
    report = json.loads((own / "run" / "report.json").read_bytes())
    steps = report["history"]["steps"]
    tokens = {step["version"]: step["generated"] for step in reversed(steps) if step["version"] in seconds}
    last = max(tokens)
    versions = {min(tokens, key=lambda one: abs(tokens[one] - share * tokens[last])) for share in SHARES} - {last}
    curve = []
    for version in [*sorted(versions), last]:
        end = heldout.measure(LAST_SAMPLES if version == last else CURVE_SAMPLES, own / f"{version}.safetensors")
        curve.append([tokens[version], round(seconds[version]), end["accuracy"]])
    late = [step["stats"] for step in steps[-len(steps) // 5 :] if step["trained"] and "stats" in step]
    names = "entropy", "reward_mean", "groups", "zero_signal_groups"
    return end | {
        "curve": curve,
        "batches": len(steps),
        "updates": sum(step["trained"] for step in steps),
        "epochs": report["epochs"],
        "gain": (report["allocation"]["gain_over_uniform"] or {}).get("gain"),
        "late": {name: round(statistics.fmean(stats[name] for stats in late), 3) for name in names if late},
    }


def _keep_weights(command: list[str], own: Path, every: int) -> dict[int, float]:
    """Run `command`, and link its newest weights into `own` now and then. Return the CPU seconds by version."""
    seconds: dict[int, float] = {}
    with (own / "log").open("w") as log, subprocess.Popen(command, stdout=log, stderr=log) as process:
        now = 0.0
        while process.returncode is None:
            with suppress(subprocess.TimeoutExpired):
                process.wait(2)
            now = now if process.returncode is not None else max(now, cpu_seconds(process.pid))
            with suppress(ValueError, OSError):  # there are no new ones
                newest = max((own / "run" / "weights").glob("v*.safetensors"))
                version, before = int(newest.stem[1:]), max(seconds, default=-every)
                os.link(newest, own / f"{version}.safetensors")
                seconds[version] = now
                if before // every == version // every:
                    (own / f"{before}.safetensors").unlink()
                    del seconds[before]
    if process.returncode:
        raise subprocess.CalledProcessError(process.returncode, command)
    return seconds
