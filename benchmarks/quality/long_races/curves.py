"""Draw the README's picture: greedy held-out accuracy over generated tokens, of the default and GRPO on `instructions`.

python -m benchmarks.quality.long_races.curves KEEP/results.jsonl docs/images/accuracy.png
"""

from __future__ import annotations

import argparse
from pathlib import Path

import numpy as np
from matplotlib.figure import Figure

from benchmarks.quality.long_races.results import Runs, read
from benchmarks.quality.long_races.savings import INSTRUCTIONS
from gvm_stream.allocator.arrays import Floats
from gvm_stream.commands.compare.intervals import mean_interval

TOKENS = np.array([0, 20_000, 40_000, INSTRUCTIONS.baseline[0]])
LINES = {"default": ("gvm-stream's default", "#1d6fb8", "o"), "grpo": ("GRPO, groups of 8", "#c2571a", "s")}


def accuracies(start: float, runs: Runs) -> Floats:
    """Return the accuracies [seeds, TOKENS], interpolated linearly between the evaluations of each run."""
    points = ([(0, start), *run["curve"], (run["tokens"], run["greedy"])] for run in runs.values())
    return np.array([np.interp(TOKENS, *np.transpose(one)) for one in points])


def curves(results: Path) -> dict[str, Floats]:
    """Return the mean accuracy of each arm and half its 95 % interval, [2, TOKENS]."""
    found = read(results)
    race = INSTRUCTIONS
    arms = {"default": race.arms["default"][-1], "grpo": race.baseline}
    by_seed = {name: accuracies(race.start(found), race.runs(found, arm)) for name, arm in arms.items()}
    return {
        name: np.transpose([[*mean_interval(at).values()] for at in one.T.tolist()]) for name, one in by_seed.items()
    }


def draw(results: Path, picture: Path) -> None:
    figure = Figure(figsize=(7, 2.9), layout="constrained")
    axes = figure.subplots()
    for name, (mean, half) in curves(results).items():
        label, color, marker = LINES[name]
        axes.fill_between(TOKENS / 1000, mean - half, mean + half, color=color, alpha=0.15, linewidth=0)
        axes.plot(TOKENS / 1000, mean, color=color, marker=marker, markersize=4, label=label)
        print(name, *(f"{one:.3f} ± {width:.3f}" for one, width in zip(mean, half, strict=True)), sep=" | ")
    axes.set(xlabel="generated tokens, in thousands", ylabel="greedy held-out accuracy")
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(loc="upper left", frameon=False)
    figure.savefig(picture, dpi=110)


if __name__ == "__main__":
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("results", type=Path)
    arguments.add_argument("picture", type=Path)
    draw(**vars(arguments.parse_args()))
