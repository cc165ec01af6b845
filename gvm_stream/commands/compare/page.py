"""A comparison as an HTML page that needs no scripts, no fonts and no network."""

from __future__ import annotations

import math
from collections.abc import Sequence

from gvm_stream.commands.compare import tables
from gvm_stream.commands.compare.conclusions import conclusions
from gvm_stream.commands.compare.intervals import MeanInterval
from gvm_stream.commands.compare.result import RunComparison
from gvm_stream.commands.compare.runs import Cost
from gvm_stream.runner.display.report.charts import Chart, Series, curves_chart, pass_at_k_chart
from gvm_stream.runner.display.report.template import fill
from gvm_stream.runner.display.terminal import clock, count, share


def render(comparison: RunComparison) -> str:
    runs = [
        [label, run.name, str(run.seed), run.outcome, count(run.tokens[-1]), clock(run.seconds[-1]),
         share(run.accuracy[-1])]
        for label, arm in zip(tables.labels(comparison), comparison.arms, strict=True)
        for run in arm.runs
    ]  # fmt: skip
    curves = [
        _accuracy(comparison, "tokens", f"Held-out {comparison.score} by tokens", comparison.token_name),
        _accuracy(comparison, "seconds", f"Held-out {comparison.score} by time", "seconds"),
    ]
    if tables.has_pass_at_k(comparison):
        curves.append(_pass_at_k(comparison))
    return fill(
        "compare/page.html",
        name=" against ".join(arm.name for arm in comparison.arms) if len(comparison.arms) < 4 else "Comparison",
        conclusions=conclusions(comparison),
        notes=comparison.notes,
        results=tables.results(comparison),
        curves=curves,
        keys=tables.keys(comparison),
        runs=runs,
        legend=tables.legend(comparison),
    )


def _accuracy(comparison: RunComparison, cost: Cost, title: str, x_label: str) -> Chart:
    curves = []
    for label, arm in zip(tables.labels(comparison), comparison.arms, strict=True):
        x, means = zip(*arm.evaluations(cost), strict=True)
        curves.append((x, _series(label, means)))
    note = "Points: evaluations, as means over seeds; lines only join them. Bars: 95 % intervals."
    if comparison.target_accuracy is not None:
        note += " Dashed: the target."
    return curves_chart(
        title, x_label, curves, level=comparison.target_accuracy, note=note, shares=comparison.measure == "accuracy"
    )


def _pass_at_k(comparison: RunComparison) -> Chart:
    samples = sorted({int(k) for arm in comparison.arms for k in arm.pass_at_k})
    series = [
        _series(label, [arm.pass_at_k.get(str(k)) for k in samples])
        for label, arm in zip(tables.labels(comparison), comparison.arms, strict=True)
    ]
    return pass_at_k_chart("Held-out pass@k at the end", samples, series)


def _series(label: str, means: Sequence[MeanInterval | None]) -> Series:
    errors = [math.nan if found is None or found["half_width"] is None else found["half_width"] for found in means]
    return Series(label, [found["mean"] if found else math.nan for found in means], errors)
