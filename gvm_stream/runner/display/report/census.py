"""The report's view of what the allocator knows of the prompts, and which of them it has sampled."""

from __future__ import annotations

import math
from typing import Literal

from gvm_stream.allocator.stop_reasons import STOPS
from gvm_stream.runner.display import allocation
from gvm_stream.runner.display.report.charts import (
    Chart,
    ChartBin,
    Series,
    bar_chart,
    batch_chart,
    floats,
    line_chart,
    text,
)
from gvm_stream.runner.display.report.conclusions import selects_prompts
from gvm_stream.runner.display.sources import heldout
from gvm_stream.runner.display.terminal import share, with_margin
from gvm_stream.stream.report.heldout_scores import Z95, measure_of
from gvm_stream.stream.report.schema import RunReport

STATES_BY_COLOUR = ("active", "hopeless", "solved")
"""The first three curves of a chart are blue, orange and green."""


def main_allocation_charts(report: RunReport) -> list[Chart]:
    """Return the two charts that show what the allocator has done."""
    note = "Training prompts by estimated pass rate; those not yet sampled are active. gvm-stream prompts lists them."
    return [_difficulty(report), _by_state(report, "Prompts", "prompts", note)]


def sampling_charts(report: RunReport) -> list[Chart]:
    if not (batches := allocation.sampling_by_batch(report)):
        return []
    sizes = [Series(key, [getattr(row, key) for row in batches.values()]) for key in ("mean", "fewest", "most")]
    stops = [Series(words, [row.stops.get(stop, 0) for row in batches.values()]) for stop, words in STOPS.items()]
    return [
        batch_chart("Rollouts per prompt", batches, sizes),
        batch_chart("Reasons for stopping", batches, [one for one in stops if any(one.y)]),
    ]


def census_charts(report: RunReport) -> list[Chart]:
    """Return the further charts for which the report has figures."""
    if not (batches := allocation.census_by_batch(report)):
        return []
    rows, charts = batches.values(), [_calibration(report["allocation"]["calibration"])]
    if selects_prompts(report):
        note = "Expected tokens of the prompts skipped so far. Others took their place, so this is no saving."
        charts.append(_by_state(report, "Tokens not spent", "skipped_tokens", note))
    if any(strengths := [row.get("curriculum_strength") for row in rows]):
        note = "How strongly prompts with mixed outcomes are preferred, from 0 to 1. It follows the predicted gain."
        charts.append(batch_chart("Curriculum strength", batches, [Series("strength", floats(strengths))], note))
    if any(row["variance_target"] is not None for row in rows) and not report["allocation"].get("variance"):
        variances = [
            Series("variance", floats(row["variance"] for row in rows)),
            Series("planned", floats(row["variance_target"] for row in rows)),
        ]
        note = "Gradient variance of a batch, estimated from per-rollout gradient norms, and what its plan expected."
        charts.append(batch_chart("Variance and its plan", batches, variances, note))
    return charts


def _by_state(report: RunReport, title: str, key: Literal["prompts", "skipped_tokens"], note: str) -> Chart:
    batches = allocation.census_by_batch(report)
    series = [Series(state, [row[key][state] for row in batches.values()]) for state in STATES_BY_COLOUR]
    return batch_chart(title, batches, series, note)


def _difficulty(report: RunReport) -> Chart:
    """Return the chart of group size by the pass rate expected before sampling, on which the policy has decided."""

    def bin_of(row: dict[str, float]) -> ChartBin:
        groups, scored = row["visits"], max(row["rollouts"], 1)
        size = row["rollouts"] / groups if groups else math.nan
        tokens = row["tokens"] / groups if groups else math.nan
        cells = [f"{groups:,}", text(size), text(tokens), share(row["accepted"] / scored)]
        return ChartBin(row["low"], row["high"], size, cells)

    return bar_chart(
        "Group size by difficulty",
        "pass rate expected before sampling",
        [bin_of(row) for row in report["allocation"].get("by_acceptance", [])],
        ["groups", "rollouts per group", "tokens per group", "accepted"],
        "Rollouts per group. Uniform control groups are left out.",
    )


def category_rows(report: RunReport) -> list[tuple[str, ...]]:
    """Return each category with its shares of prompts and rollouts, and its first and last held-out score."""
    rows: list[tuple[str, ...]] = []
    measure = measure_of(report)
    for name, row in report["allocation"].get("categories", {}).items():
        before, after, error = heldout(row, measure)
        rollouts = "-" if row["rollout_share"] is None else f"{100 * row['rollout_share']:.1f} %"
        rows.append((name, f"{100 * row['prompt_share']:.1f} %", rollouts, share(before), score(after, error)))
    return rows


def _calibration(rows: list[dict[str, float]]) -> Chart:
    expected = [row["expected"] for row in rows]
    errors = [Z95 * math.sqrt(row["expected"] * (1 - row["expected"]) / row["rollouts"]) for row in rows]
    series = [Series("observed", [row["observed"] for row in rows], errors), Series("expected", expected)]
    note = "Share of accepted rollouts. Above the diagonal, the policy learns faster than the estimates follow."
    return line_chart("Calibration", "pass rate expected before sampling", expected, series, note=note, shares=True)


def score(value: float | None, error: float | None) -> str:
    """Return a score with its interval. Equal outcomes, as of a single prompt, give none."""
    return "-" if value is None else with_margin(value, Z95 * error) if error else share(value)
