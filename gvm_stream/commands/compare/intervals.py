"""Means and ratios over seeds, with 95 % t-intervals."""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence
from typing import TypedDict


class MeanInterval(TypedDict):
    mean: float
    half_width: float | None
    """Half-width of the 95 % interval; None for a single value."""


class RatioInterval(TypedDict):
    times: float
    interval: list[float] | None
    """95 % interval of the ratio; None for a single value."""


def mean_interval(values: Sequence[float]) -> MeanInterval:
    """Return the mean of one or more values, and half the width of its interval."""
    n = len(values)
    half_width = t_quantile(n - 1) * statistics.stdev(values) / math.sqrt(n) if n > 1 else None
    return {"mean": statistics.fmean(values), "half_width": half_width}


def difference_interval(first: Sequence[float], second: Sequence[float], *, paired: bool) -> MeanInterval:
    """Return the difference of the means. Its interval is that of the differences if the values are `paired`, and
    Welch's otherwise."""
    if paired:
        return mean_interval([a - b for a, b in zip(first, second, strict=True)])
    return _unpaired_difference(first, second)


def ratio_interval(above: Sequence[float], below: Sequence[float], *, paired: bool) -> RatioInterval:
    """Return the ratio of the geometric means of positive values. Its interval is that of the logarithms."""
    found = difference_interval([*map(math.log, above)], [*map(math.log, below)], paired=paired)
    mean, half = found["mean"], found["half_width"]
    return {
        "times": math.exp(mean),
        "interval": None if half is None else [math.exp(mean - half), math.exp(mean + half)],
    }


def _unpaired_difference(first: Sequence[float], second: Sequence[float]) -> MeanInterval:
    mean = statistics.fmean(first) - statistics.fmean(second)
    if min(len(first), len(second)) < 2:
        return {"mean": mean, "half_width": None}
    a, b = (statistics.variance(values) / len(values) for values in (first, second))
    freedom = (a + b) ** 2 / (a**2 / (len(first) - 1) + b**2 / (len(second) - 1)) if a + b else 1
    return {"mean": mean, "half_width": t_quantile(freedom) * math.sqrt(a + b)}


def t_quantile(freedom: float) -> float:
    """Return the 97.5 % quantile of Student's t with one or more degrees of freedom, to three decimals."""
    from scipy.special import stdtrit

    return round(float(stdtrit(freedom, 0.975)), 3)
