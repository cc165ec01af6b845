"""Print the table and draw the picture of docs/allocation.md: the adaptive rule's next plan for the prompts of a run.

python -m benchmarks.quality.three_prompts RUN PICTURE.png
"""

from __future__ import annotations

import argparse
from pathlib import Path

import numpy as np
from matplotlib.figure import Figure

from gvm_stream.allocator.adaptive.baseline import PriorBaseline, norm_ratios
from gvm_stream.commands.prompt_rows import read_state

PASS_RATES = {"Nearly solved": 0.97, "Mixed": 0.5, "Hard": 0.01}
"""The table has the sampled prompts whose estimates are nearest to these."""


def show(run: Path, picture: Path) -> None:
    state, prompts = read_state(run)
    planner, positions = state.allocator.planner, np.arange(len(prompts.train))
    stats = planner.prompt_stats(positions, state.newest_version)
    evidence = planner.evidence(stats)
    rule = planner.candidates(stats, evidence, np.zeros_like(positions))
    scale, pass_rate = rule.forecast().best_scale(), np.array([one.a / (one.a + one.b) for one in evidence])
    needed, drawn = rule.needed(scale), rule.curriculum * rule.keep_probs(scale)
    chosen = [int(np.argmin(abs(pass_rate - rate) + (stats.groups == 0))) for rate in PASS_RATES.values()]
    unit, ratios = np.median(rule.variance), norm_ratios(stats)
    columns = {
        "Pass rate p": pass_rate,
        "Prior a": np.array([one.a for one in evidence]),
        "Prior b": np.array([one.b for one in evidence]),
        "Norm ratio k": ratios,
        "Gradient variance V": rule.variance / unit,
        "Tokens per rollout c": rule.cost,
        "Rollouts needed n": needed,
        "Smallest group m": rule.min_rollouts,
        "Curriculum weight u": rule.curriculum,
        "Draw weight": drawn,
    }
    print(f"Scale: {scale * np.sqrt(unit):.2f}, where the median prompt has V = 1; strength: {rule.strength}")
    print("Prompt", *(prompts.train[i].text for i in chosen), sep=" | ")
    for name, values in columns.items():
        print(name, *(f"{values[i]:.2f}" for i in chosen), sep=" | ")
    mixed = chosen[1]
    baseline = PriorBaseline(evidence[mixed].a, evidence[mixed].b, 0, 1, ratios[mixed])
    print(
        "Advantages of a success and a failure on Mixed:", 2 * baseline.coefficients([1, 0], [True, False], [0.5] * 2)
    )

    figure = Figure(figsize=(9, 3.2), layout="constrained")
    for axes, title in zip(figure.subplots(1, 2), ("Rollouts needed n", "Draw weight"), strict=True):
        values = columns[title]
        axes.scatter(pass_rate, values, s=5, color="0.6", alpha=0.4, linewidths=0)
        for name, i, marker in zip(PASS_RATES, chosen, "so^", strict=True):
            axes.scatter(pass_rate[i], values[i], s=60, marker=marker, label=name, zorder=3)
        axes.set(xlabel="estimated pass rate p", xlim=(0, 1), ylim=(0, None))
        axes.set_title(title, loc="left")
        axes.spines[["top", "right"]].set_visible(False)
    figure.legend(*axes.get_legend_handles_labels(), loc="outside lower center", ncols=3, frameon=False)
    figure.savefig(picture, dpi=110)


if __name__ == "__main__":
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("run", type=Path, help="directory of a run with the default recipe and target")
    arguments.add_argument("picture", type=Path)
    show(**vars(arguments.parse_args()))
