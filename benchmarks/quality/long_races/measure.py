"""The cost of a trial in generated tokens and CPU seconds, with some figures of its report."""

from __future__ import annotations

import json
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from statistics import fmean
from typing import Any

from benchmarks.common.cpu_time import cpu_seconds
from benchmarks.quality.long_races.trial import Trial


def measure(trial: Trial, model: Path, own: Path) -> dict[str, Any]:
    """Make the run on `own/rows.json`, and save its model in `own/model`. Raise CalledProcessError if it fails."""
    command, seconds = [sys.executable, "-m", "benchmarks.long_races.trial", str(model), str(own), str(trial)], 0.0
    with (own / "log").open("w") as log, subprocess.Popen(command, stdout=log, stderr=log) as process:
        while process.returncode is None:
            seconds = max(seconds, cpu_seconds(process.pid))
            with suppress(subprocess.TimeoutExpired):
                process.wait(1)
    if process.returncode:
        raise subprocess.CalledProcessError(process.returncode, command)
    report = json.loads((own / "run" / "report.json").read_bytes())
    steps = report["history"]["steps"]
    means = {name: fmean(step["stats"][name] for step in steps) for name in ("groups", "reward_mean", "mean_lag")}
    return {
        "tokens": steps[-1]["generated"],
        "seconds": round(seconds),
        "batches": len(steps),
        "gain": (report["allocation"]["gain_over_uniform"] or {}).get("gain"),
        **{name: round(value, 2) for name, value in (means | {"epochs": report["epochs"]}).items()},
    }
