"""Draw the README's learning curves: the mean over seeds, with 95 % intervals.

python -m benchmarks.quality.long_races.chart benchmarks/results/long_races.jsonl docs/images/long_races.svg
"""

from __future__ import annotations

import argparse
from pathlib import Path

import numpy as np
from matplotlib import rc_context
from matplotlib.figure import Figure

from benchmarks.quality.long_races.results import ACCURACY, TOKENS, Runs, published
from gvm_stream.commands.compare.intervals import mean_interval

STYLE = {"svg.hashsalt": "chart", "svg.fonttype": "none", "axes.spines.top": False, "axes.spines.right": False}
PANELS = {"sums": ("column arithmetic", "dapo"), "calls": ("function calls", "grpo")}
"""The title and the baseline of each task."""


def draw(tasks: dict[str, dict[str, Runs]]) -> Figure:
    figure = Figure(figsize=(8, 2.9), layout="constrained")
    for axes, (task, (title, baseline)) in zip(figure.subplots(1, len(PANELS)), PANELS.items(), strict=True):
        (start,) = tasks[task]["start"].values()
        for name, label, line in (
            ("recommended", "recommended", "C0-"),
            ("uniform", "the same with uniform groups", "C1--"),
            (baseline, f"tuned {baseline.upper()}", "k:"),
        ):
            curves = np.array([[[0, 0, start["accuracy"]], *run["curve"]] for run in tasks[task][name].values()])
            tokens, mean = curves[..., TOKENS].mean(0) / 1000, curves[..., ACCURACY].mean(0)
            margin = np.array([mean_interval(point)["half_width"] or 0 for point in curves[..., ACCURACY].T.tolist()])
            (drawn,) = axes.plot(tokens, mean, line, label=label)
            axes.fill_between(tokens, mean - margin, mean + margin, color=drawn.get_color(), alpha=0.12, linewidth=0)
        axes.set(xlabel="thousand generated tokens", ylabel="held-out accuracy")
        axes.set_title(f"Pythia-14M on {title}", loc="left", fontsize=11)
        axes.legend(loc="lower right", frameon=False, fontsize=9)
        axes.grid(axis="y", color="0.92")
    return figure


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("results", type=Path)
    arguments.add_argument("out", type=Path, help="SVG or PNG file to write")
    options = arguments.parse_args()
    with rc_context(STYLE):
        draw(published(options.results)).savefig(options.out, metadata={"Date": None})


if __name__ == "__main__":
    main()
