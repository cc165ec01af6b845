"""The report's view of what the allocator knows of the prompts, and which of them it has sampled."""

from __future__ import annotations

import math
from typing import Literal

from gvm_stream.allocator.selection.states import STATES
from gvm_stream.display.report.charts import Chart, Series, floats, line_chart
from gvm_stream.display.report.conclusions import Z95, selects_prompts
from gvm_stream.display.terminal import share, with_margin
from gvm_stream.heldout_scores import measure_of
from gvm_stream.wire.report import RunReport


def census_charts(report: RunReport) -> list[Chart]:
    """Return the charts for which the report has figures."""
    counted = {row["step"] + 1: census for row in report["history"]["steps"] if (census := row.get("census"))}
    if not counted:
        return []
    batches, rows = list(counted), list(counted.values())

    def chart(title: str, series: list[Series], note: str) -> Chart:
        return line_chart(title, "batches", batches, series, include=(0.0,), note=note)

    def by_state(key: Literal["prompts", "skipped_tokens"]) -> list[Series]:
        return [Series(state, [row[key][state] for row in rows]) for state in STATES]

    charts = [
        chart(
            "Prompts",
            by_state("prompts"),
            "Training prompts by their estimated pass rate. gvm-stream prompts lists them.",
        ),
        _calibration(report["allocation"]["calibration"]),
    ]
    if selects_prompts(report):
        note = "Expected tokens of the prompts skipped so far. Others took their place, so this is no saving."
        charts.append(chart("Tokens not spent", by_state("skipped_tokens"), note))
    if any(strengths := [row.get("curriculum_strength") for row in rows]):
        note = "How strongly prompts with mixed outcomes are preferred, from 0 to 1. It follows the predicted gain."
        charts.append(chart("Curriculum strength", [Series("strength", floats(strengths))], note))
    if any(row["variance_target"] is not None for row in rows) and not report["allocation"].get("variance"):
        variances = [
            Series("variance", floats(row["variance"] for row in rows)),
            Series("planned", floats(row["variance_target"] for row in rows)),
        ]
        note = "Gradient variance of a batch, estimated from per-rollout gradient norms, and what its plan expected."
        charts.append(chart("Variance and its plan", variances, note))
    return charts


def category_rows(report: RunReport) -> list[tuple[str, ...]]:
    """Return each category with its shares of prompts and rollouts, and its first and last held-out score."""
    measure = measure_of(report)
    first: Literal["reward_before", "accuracy_before"] = "reward_before" if measure == "reward" else "accuracy_before"
    return [
        (
            name,
            f"{100 * row['prompt_share']:.1f} %",
            "-" if row["rollout_share"] is None else f"{100 * row['rollout_share']:.1f} %",
            "-" if (before := row.get(first)) is None else share(before),
            _score(row.get("reward"), row.get("reward_standard_error"))
            if measure == "reward"
            else _score(row["accuracy"], row["standard_error"]),
        )
        for name, row in report["allocation"].get("categories", {}).items()
    ]


def _calibration(rows: list[dict[str, float]]) -> Chart:
    expected = [row["expected"] for row in rows]
    errors = [Z95 * math.sqrt(row["expected"] * (1 - row["expected"]) / row["rollouts"]) for row in rows]
    series = [Series("observed", [row["observed"] for row in rows], errors), Series("expected", expected)]
    note = "Share of accepted rollouts. Above the diagonal, the policy learns faster than the estimates follow."
    return line_chart(
        "Calibration", "acceptance rate expected before sampling", expected, series, note=note, shares=True
    )


def _score(value: float | None, error: float | None) -> str:
    """Return a score with its interval. Equal outcomes, as of a single prompt, give none."""
    return "-" if value is None else with_margin(value, Z95 * error) if error else share(value)
