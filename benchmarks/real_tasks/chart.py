"""Draw the held-out accuracy of a run by batch, with 95 % intervals. The README's chart is of a run of `whole_run`:

    python -m benchmarks.real_tasks.chart KEEP/slots-100-now docs/images/slots.svg --task "slot extraction (Snips)"

An interval is 1.96 standard errors to each side. It covers the choice of held-out prompts, and not that of the seed.
"""

from __future__ import annotations

import argparse
import json
from pathlib import Path
from typing import Any

from matplotlib import rc_context
from matplotlib.figure import Figure

STYLE = {"svg.hashsalt": "chart", "axes.spines.top": False, "axes.spines.right": False}


def draw(report: dict[str, Any], task: str) -> Figure:
    """Return the chart of a report.json. Raise ValueError if it has no accuracy."""
    points = [
        (one["step"], one["accuracy"], 1.96 * (one["standard_error"] or 0.0))
        for one in report["history"]["evaluations"]
        if one["accuracy"] is not None and not one.get("superseded")
    ]
    if not points:
        raise ValueError("the run has measured no held-out accuracy")
    steps, accuracies, margins = zip(*points, strict=True)
    figure = Figure(figsize=(7.5, 2.4), layout="constrained")
    axes = figure.subplots()
    axes.errorbar(steps, accuracies, margins, marker="o", capsize=3, elinewidth=1)
    for step, accuracy, margin in (points[0], points[-1]):
        axes.annotate(f"{accuracy:.2f}", (step, accuracy + margin), (0, 5), textcoords="offset points", ha="center")
    axes.set(xlabel="batches", ylabel="held-out accuracy", ylim=(0, 1))
    axes.set_title(f"{Path(report['config']['model']['path']).name} on {task}", loc="left", fontsize=11)
    axes.text(1, 0.04, "one run; bars are 95 % intervals", transform=axes.transAxes, ha="right", color="0.35")
    axes.grid(axis="y", color="0.92")
    return figure


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("run", type=Path, help="run directory with a report.json")
    arguments.add_argument("out", type=Path, help="SVG or PNG file to write")
    arguments.add_argument("--task", required=True, help="name of the task, for the title")
    options = arguments.parse_args()
    try:
        with rc_context(STYLE):
            figure = draw(json.loads((options.run / "report.json").read_bytes()), options.task)
            figure.savefig(options.out, metadata={"Date": None})
    except (OSError, ValueError) as error:
        raise SystemExit(f"no chart of {options.run}: {error}") from None


if __name__ == "__main__":
    main()
