"""The results of a queue, and comparisons of two arms with 95 % intervals over their common seeds."""

from __future__ import annotations

import json
import math
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

import numpy as np

from benchmarks.quality.long_races.gpu_seconds import gpu_seconds
from benchmarks.quality.long_races.trial import Trial
from gvm_stream.commands.compare.intervals import MeanInterval, difference_interval, mean_interval

Runs = dict[int, dict[str, Any]]
"""The results of an arm at one budget, by seed."""
Arms = dict[tuple[str, str, int, str], Runs]
"""Runs by task, split, budget and arm."""
COUNTS = "tokens", "prompt_tokens", "trained_tokens", "seconds", "gpu_seconds"
"""The costs in a result."""
GRID = 1000


def read(results: Path) -> Arms:
    arms: Arms = defaultdict(dict)
    for run in map(json.loads, results.read_text().splitlines()):
        trial = Trial.parse(run["trial"])
        run |= {"gpu_seconds": gpu_seconds(run)} if "trained_tokens" in run else {}
        arms[trial.task, trial.split, trial.tokens, trial.arm][trial.seed] = run
    return dict(sorted(arms.items()))


def mean(runs: Runs, key: str) -> float:
    return fmean(run.get(key, 0) for run in runs.values())


def with_checkpoints(runs: Runs) -> list[Runs]:
    """Return the runs up to each of their checkpoints, and whole. Costs are taken to grow as the tokens do."""

    def until(run: dict[str, float], tokens: int, greedy: float) -> dict[str, float]:
        return {"greedy": greedy} | {cost: run[cost] * tokens / run["tokens"] for cost in COUNTS if cost in run}

    points = zip(*(run.get("curve", ()) for run in runs.values()), strict=False)
    return [*({seed: until(runs[seed], *at) for seed, at in zip(runs, one, strict=True)} for one in points), runs]


def interval(values: Sequence[float]) -> str:
    return _in_words(mean_interval(values))


def lead(arm: Runs, baseline: Runs) -> str:
    scores = ([runs[seed]["greedy"] for seed in sorted(arm.keys() & baseline.keys())] for runs in (arm, baseline))
    return _in_words(difference_interval(*scores, paired=True), "+")


def _in_words(found: MeanInterval, sign: str = "") -> str:
    return f"{found['mean']:{sign}.3f}" + ("" if found["half_width"] is None else f" ± {found['half_width']:.3f}")


class Saving(NamedTuple):
    """The baseline's cost over the arm's, for the same accuracy. None if the largest budget is too small."""

    times: float | None
    low: float | None
    high: float | None


def saving(start: float, budgets: Sequence[Runs], baseline: Runs, cost: str) -> Saving:
    """Return the saving in `cost` on the way to the baseline's final greedy accuracy.

    Each seed's accuracy is interpolated linearly from `start` through its runs of rising budget, and never beyond the
    last. The interval spans the costs at which the interval of the arm's lead includes 0. It has no upper end if
    the baseline is not clearly above `start`.
    """
    seeds = set(baseline).intersection(*budgets)
    *costs, spent = (fmean(runs[seed][cost] for seed in seeds) for runs in (*budgets, baseline))
    grid = np.linspace(costs[-1] / GRID, costs[-1], GRID)
    leads = [
        np.interp(grid, [0, *costs], [start, *(runs[seed]["greedy"] for runs in budgets)]) - baseline[seed]["greedy"]
        for seed in seeds
    ]
    middle, half = np.array([[*mean_interval(at).values()] for at in np.transpose(leads).tolist()], float).T
    stays_ahead = np.logical_and.accumulate((middle >= half)[::-1])[::-1]
    ratios = (spent / grid[where][0] if where.any() else None for where in (middle >= 0, stays_ahead, middle >= -half))
    found = Saving(*ratios)
    return found._replace(high=math.inf) if middle[0] >= -half[0] else found
