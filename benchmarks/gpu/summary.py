"""Puts the results of `benchmarks/gpu_day.sh` together, with what each figure should reach.

python -m benchmarks.gpu.summary FOLDER
"""

from __future__ import annotations

import json
import operator
import sys
from importlib.metadata import distributions
from pathlib import Path
from statistics import fmean
from typing import Any

from benchmarks.common.report import machine
from gvm_stream.common.processes.system import total_memory
from gvm_stream.config.dotted_keys import own_keys, values_of
from gvm_stream.config.file import load_config
from gvm_stream.dependencies.unmatched import hide_unmatched
from gvm_stream.errors import GvmStreamError
from gvm_stream.runner.gpus.fitting import changed
from gvm_stream.runner.gpus.placement import described, place, visible_gpus
from gvm_stream.runner.gpus.timing import BatchSeconds, shares_gpus
from gvm_stream.stream.sizing.memory_needs import learner_memory, reduces_once, shape_of

TARGETS = (
    ("learner-0.5b", ("checkpointed", "mfu"), ">=", 0.34),
    ("learner-1.5b", ("checkpointed", "mfu"), ">=", 0.34),
    ("producer", ("ratio",), ">=", 0.97),
    ("producer", ("update_stall_share",), "<=", 0.02),
    ("weights", ("nccl", "seconds"), "<=", 1.0),
)
"""(step, where its result has the figure, how it is compared, the value to reach). The examples use checkpointing,
whose second forward pass does not count as work: 0.34 is three quarters of 0.45."""


def collect(folder: Path) -> dict[str, Any]:
    """Return what every step left in `folder`, and the figures that have a target."""
    steps = {path.stem: step(path) for path in sorted(folder.glob("*.status"))}
    for name, found in steps.items():
        if (report := folder / name / "report.json").exists():
            found["result"] = json.loads(report.read_text())
        if (folder / name / "config.json").exists():
            found |= plan_of(folder / name, found["result"] or {})
    targets = []
    for name, keys, sign, wanted in TARGETS:
        value: Any = steps.get(name, {}).get("result")
        for key in keys:
            value = value.get(key) if isinstance(value, dict) else None
        met = None if value is None else (operator.ge if sign == ">=" else operator.le)(value, wanted)
        targets.append({"figure": " ".join((name, *keys)), "value": value, "wanted": f"{sign} {wanted}", "met": met})
    failed = {name: last_lines(folder, name) for name, found in steps.items() if found["status"]}
    here = machine() | {"main_memory": total_memory(), "gpus": [gpu._asdict() for gpu in visible_gpus()]}
    releases = dict(sorted((one.name, one.version) for one in distributions()))
    return {"machine": here, "failed": failed, "targets": targets, "versions": releases, "steps": steps}


def plan_of(run: Path, report: dict[str, Any]) -> dict[str, Any]:
    """Return the calculated memory and times of a run beside the measured ones."""
    config = load_config(run)
    try:
        shape, places = shape_of(config.model.source), place(config, visible_gpus())
    except GvmStreamError as error:
        return {"planned": str(error)}
    gpus = places["learner"].gpus if "learner" in places else ()
    ranks = len(gpus) or config.learner.ranks or 1
    needs = learner_memory(config, shape, ranks, reduce_once=reduces_once(config, ranks, gpus[0].memory if gpus else 0))
    planned = {"gpus": described(places), "learner_memory": max(needs.training, needs.publishing)}
    rows = report.get("history", {}).get("steps") or [{"stats": {}}]
    if gpus:
        response = fmean(row["stats"].get("response_tokens") or 0 for row in rows)
        shared = shares_gpus(config, len(visible_gpus()))
        placed = changed(config, {"learner.ranks": ranks})
        seconds = BatchSeconds.of(placed, shape, gpus[0], shared=shared, response=response)
        planned |= {"training": seconds.training, "generation": seconds.sampling, "batch": seconds.total}
    last = rows[-1]["stats"]
    measured = {"learner_memory": last.get("gpu_memory"), "lowered_tokens": last.get("lowered_tokens")}
    measured |= (report.get("costs") or {}).get("batch_seconds", {})
    if rows[1:]:
        measured["batch"] = (rows[-1]["seconds"] - rows[0]["seconds"]) / len(rows[1:])
    return {"keys": own_keys(values_of(config)), "planned": planned, "measured": measured}


def times_of(plan: dict[str, Any]) -> str:
    """Return the measured seconds of a batch and of its two sides, each beside the predicted ones."""

    def seconds(kind: str, name: str) -> str:
        return f"{plan[kind][name]:.3g}" if name in plan[kind] else "none"

    names = "batch", "training", "generation"
    return ", ".join(f"{name} {seconds('measured', name)} / {seconds('planned', name)}" for name in names)


def last_lines(folder: Path, name: str) -> dict[str, list[str]]:
    """Return the ends of a step's logs."""
    logs = [folder / f"{name}.out", folder / f"{name}.log", *sorted((folder / name).glob("logs/*.log"))]
    return {str(log.relative_to(folder)): log.read_text(errors="replace").splitlines()[-30:] for log in logs}


def step(path: Path) -> dict[str, Any]:
    """Return a step's exit status, its seconds, and the JSON object in the last line of its output, if there is one."""
    status, seconds = map(int, path.read_text().split())
    lines = path.with_suffix(".out").read_text().splitlines()
    last = lines[-1] if lines else ""
    return {"status": status, "seconds": seconds, "result": json.loads(last) if last.startswith("{") else None}


def main() -> None:
    hide_unmatched()
    folder = Path(sys.argv[1])
    found = collect(folder)
    (folder / "gpu_day.json").write_text(json.dumps(found, indent=2) + "\n")
    for target in found["targets"]:
        value = "not measured" if target["value"] is None else f"{target['value']:.3g}"
        verdict = {True: "met", False: "missed", None: ""}[target["met"]]
        print(f"{target['figure']:<30}{value:>14}   wanted {target['wanted']:<8}{verdict}")
    for name, one in found["steps"].items():
        if "measured" in one:
            print(f"{name:<14}seconds measured / predicted: {times_of(one)}")
    failed = [name for name, one in found["steps"].items() if one["status"]]
    print(f"{len(found['steps'])} steps; failed: {', '.join(failed) or 'none'}")
    print(f"the file to send back: {folder / 'gpu_day.json'}")


if __name__ == "__main__":
    main()
