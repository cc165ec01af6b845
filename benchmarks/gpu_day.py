"""Puts the results of `benchmarks/gpu_day.sh` together, with what each figure should reach.

python -m benchmarks.gpu_day FOLDER
"""

from __future__ import annotations

import json
import operator
import sys
from pathlib import Path
from typing import Any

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
    targets = []
    for name, keys, sign, wanted in TARGETS:
        value: Any = steps.get(name, {}).get("result")
        for key in keys:
            value = value.get(key) if isinstance(value, dict) else None
        met = None if value is None else (operator.ge if sign == ">=" else operator.le)(value, wanted)
        targets.append({"figure": " ".join((name, *keys)), "value": value, "wanted": f"{sign} {wanted}", "met": met})
    return {"targets": targets, "steps": steps}


def step(path: Path) -> dict[str, Any]:
    """Return a step's exit status, its seconds, and the JSON object in the last line of its output, if there is one."""
    status, seconds = map(int, path.read_text().split())
    lines = path.with_suffix(".out").read_text().splitlines()
    last = lines[-1] if lines else ""
    return {"status": status, "seconds": seconds, "result": json.loads(last) if last.startswith("{") else None}


def main() -> None:
    folder = Path(sys.argv[1])
    found = collect(folder)
    (folder / "gpu_day.json").write_text(json.dumps(found, indent=2) + "\n")
    for target in found["targets"]:
        value = "not measured" if target["value"] is None else f"{target['value']:.3g}"
        verdict = {True: "met", False: "missed", None: ""}[target["met"]]
        print(f"{target['figure']:<30}{value:>14}   wanted {target['wanted']:<8}{verdict}")
    failed = [name for name, one in found["steps"].items() if one["status"]]
    print(f"{len(found['steps'])} steps; failed: {', '.join(failed) or 'none'}")
    print(f"all results: {folder / 'gpu_day.json'}")


if __name__ == "__main__":
    main()
