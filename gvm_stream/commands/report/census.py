"""The report's charts of what the allocator knows of the prompts, and what it has saved with that."""

from __future__ import annotations

import math
from typing import Any

from gvm_stream.allocator.policies.elimination import STATES
from gvm_stream.commands.report.charts import Chart, Series, line_chart
from gvm_stream.commands.report.verdicts import Z95


def census_charts(report: dict[str, Any]) -> list[Chart]:
    """Return the charts for which the report has figures."""
    steps = [row for row in report["history"]["steps"] if row.get("census")]
    if not steps:
        return []
    batches, rows = [row["step"] + 1 for row in steps], [row["census"] for row in steps]

    def chart(title: str, series: list[Series], note: str) -> Chart:
        return line_chart(title, "batches", batches, series, include=(0.0,), note=note)

    def by_state(key: str) -> list[Series]:
        return [Series(state, [row[key][state] for row in rows]) for state in STATES]

    charts = [
        chart("Prompts", by_state("prompts"), "By their expected acceptance rate. gvm-stream prompts lists them."),
        _calibration(report["allocation"]["calibration"]),
    ]
    if any(row["variance_target"] is not None for row in rows):
        variances = [
            Series(label, [math.nan if row[key] is None else row[key] for row in rows])
            for label, key in (("variance", "variance"), ("target", "variance_target"))
        ]
        charts += [
            chart("Tokens not spent", by_state("skipped_tokens"), "Expected tokens of the visits passed over so far."),
            chart("Variance and its target", variances, "Of a batch's gradient, from the norms of its rollouts."),
        ]
    return charts


def _calibration(rows: list[dict[str, float]]) -> Chart:
    expected = [row["expected"] for row in rows]
    errors = [Z95 * math.sqrt(row["expected"] * (1 - row["expected"]) / row["rollouts"]) for row in rows]
    series = [Series("observed", [row["observed"] for row in rows], errors), Series("expected", expected)]
    note = "Share of accepted rollouts. Above the diagonal, the policy learns faster than the estimates follow."
    return line_chart(
        "Calibration", "acceptance rate expected before the visit", expected, series, note=note, shares=True
    )
