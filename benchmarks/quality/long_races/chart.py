"""Draw the README's chart: the final accuracy at each budget, with 95 % intervals over seeds.

python -m benchmarks.quality.long_races.chart benchmarks/results/long_races.jsonl docs/images/long_races.svg
"""

from __future__ import annotations

import argparse
from pathlib import Path

from matplotlib import rc_context
from matplotlib.figure import Figure

from benchmarks.quality.long_races.results import Published, mean, published
from gvm_stream.commands.compare.intervals import mean_interval

STYLE = {"svg.hashsalt": "chart", "svg.fonttype": "none", "axes.spines.top": False, "axes.spines.right": False}
LINES = {
    "recommended": ("recommended", "C0o"),
    "uniform": ("with uniform groups", "C1s"),
    "grpo": ("tuned GRPO", "k^"),
    "oracle": ("with true pass rates (oracle)", "C2d"),
}


def draw(tasks: Published) -> Figure:
    figure = Figure(figsize=(10, 3), layout="constrained")
    for axes, task in zip(figure.subplots(1, len(tasks)), tasks, strict=True):
        axes.axhline(mean(tasks[task]["start"][0], "greedy"), color="0.5", linestyle=":", label="before training")
        for name, (label, style) in LINES.items():
            budgets = tasks[task][name]
            found = [mean_interval([run["greedy"] for run in runs.values()]) for runs in budgets]
            accuracies, margins = ([one[key] or 0 for one in found] for key in ("mean", "half_width"))
            tokens = [mean(runs, "tokens") / 1000 for runs in budgets]
            axes.errorbar(tokens, accuracies, margins, fmt=f"{style}-", capsize=3, elinewidth=1, label=label)
        axes.set(xlabel="thousand generated tokens", xlim=(0, 1.1 * axes.dataLim.x1))
        axes.set_title(task, loc="left", fontsize=11)
        axes.grid(axis="y", color="0.92")
    figure.axes[0].set_ylabel("greedy held-out accuracy")
    figure.legend(*axes.get_legend_handles_labels(), loc="outside upper center", ncols=1 + len(LINES), frameon=False)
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
