"""The results of a queue, and comparisons of two arms with 95 % intervals over seeds."""

from __future__ import annotations

import json
from collections import defaultdict
from itertools import pairwise
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np

from benchmarks.quality.long_races.published import ARMS
from benchmarks.quality.long_races.trial import Trial
from gvm_stream.commands.compare.intervals import mean_interval, ratio_interval

Runs = dict[int, dict[str, Any]]
"""The results of an arm, by seed."""
TOKENS, SECONDS, ACCURACY = range(3)
"""Columns of a learning curve."""


def read(results: Path) -> dict[tuple[str, str, str], Runs]:
    """Return the runs by task, split and arm."""
    arms: dict[tuple[str, str, str], Runs] = defaultdict(dict)
    for run in map(json.loads, results.read_text().splitlines()):
        trial = Trial.parse(run["trial"])
        arms[trial.task, trial.split, trial.arm][trial.seed] = run
    return dict(sorted(arms.items()))


def published(results: Path) -> dict[str, dict[str, Runs]]:
    """Return the runs of the published arms, by task and name. Arms without a run are left out."""
    found = read(results)
    return {
        task: {name: runs for name, arm in named.items() if (runs := found.get((task, "proof", arm.keys)))}
        for task, named in ARMS.items()
    }


def interval(values: list[float]) -> str:
    found = mean_interval(values)
    return f"{found['mean']:.3f}" + (f" ± {found['half_width']:.3f}" if len(values) > 1 else "")


def needed(curve: list[list[float]], column: int, target: float) -> float | None:
    """Return the interpolated cost at which a curve first reaches an accuracy, or None if it never does."""
    if curve[0][ACCURACY] >= target:
        return curve[0][column]
    for low, high in pairwise(curve):
        if high[ACCURACY] >= target:
            share = (target - low[ACCURACY]) / (high[ACCURACY] - low[ACCURACY])
            return low[column] + share * (high[column] - low[column])
    return None


def lead_at_equal_cost(pairs: list[tuple[dict[str, Any], dict[str, Any]]], column: int) -> str | None:
    """Return the first runs' lead in accuracy where the cheaper run of each pair ends, by interpolation. It is None if
    that is before a run's first evaluation."""
    leads = []
    for pair in pairs:
        curves = [np.array(run["curve"]) for run in pair]
        cost = min(curve[-1, column] for curve in curves)
        if any(cost < curve[0, column] for curve in curves):
            return None
        own, other = (float(np.interp(cost, curve[:, column], curve[:, ACCURACY])) for curve in curves)
        leads.append(own - other)
    return interval(leads)


def compare(arm: Runs, baseline: Runs) -> dict[str, Any]:
    """Return the savings and differences over the common seeds. Both sides stop counting when they first reach the
    baseline's mean final accuracy. A run that misses it counts with all that it took. One that is `early` has it
    at its first evaluation, which gives only an upper bound of its cost."""
    pairs = [(arm[seed], baseline[seed]) for seed in arm.keys() & baseline.keys()]
    target = fmean(other["accuracy"] for _, other in pairs)

    def saving(column: int) -> object:
        own, other = (
            [needed(run["curve"], column, target) or run["curve"][-1][column] for run in side]
            for side in zip(*pairs, strict=True)
        )
        return ratio_interval(other, own, paired=True)

    return {
        "seeds": len(pairs),
        "missed": sum(needed(own["curve"], TOKENS, target) is None for own, _ in pairs),
        "early": sum(run["curve"][0][ACCURACY] >= target for pair in pairs for run in pair),
        "tokens": saving(TOKENS),
        "seconds": saving(SECONDS),
        "accuracy_at_equal_tokens": lead_at_equal_cost(pairs, TOKENS),
        "accuracy_at_equal_seconds": lead_at_equal_cost(pairs, SECONDS),
        "reported_gains": [own["gain"] for own, _ in pairs],
        **{key: interval([own[key] - other[key] for own, other in pairs]) for key in ("accuracy", "pass")},
        "kinds": {
            kind: interval([own["kinds"][kind] - other["kinds"][kind] for own, other in pairs])
            for kind in pairs[0][0]["kinds"]
        },
    }
