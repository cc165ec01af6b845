"""The report's view of group sizes, reasons for stopping, and the variance against its target."""

from __future__ import annotations

from gvm_stream.allocator.stop_reasons import STOPS
from gvm_stream.broker.rollout_log import LoggedRound
from gvm_stream.display import allocation
from gvm_stream.display.report.charts import Chart, Series, floats, line_chart
from gvm_stream.display.report.verdicts import Conclusion
from gvm_stream.wire.report import RunReport

TOLERANCE = 0.15
"""Relative miss of a variance target that counts as none."""
SHOWN_STOPS = 12


def target_charts(report: RunReport) -> list[Chart]:
    if not (variances := {row["step"] + 1: one for row in report["history"]["steps"] if (one := row.get("variance"))}):
        return []
    curves = [
        Series(key.replace("_", " "), floats([one[key] for one in variances.values()]))
        for key in ("target", "predicted", "measured", "between_prompts")
    ]
    note = "Sampling variance of the recent batches; equal groups have 1. The variance between prompts adds to it."
    return [line_chart("Variance and its target", "batches", [*variances], curves, include=(0.0,), note=note)]


def sampling_charts(report: RunReport) -> list[Chart]:
    if not (batches := allocation.sampling_by_batch(report)):
        return []
    sizes = [Series(key, [getattr(row, key) for row in batches.values()]) for key in ("mean", "fewest", "most")]
    stops = [Series(words, [row.stops.get(stop, 0) for row in batches.values()]) for stop, words in STOPS.items()]
    return [
        line_chart("Rollouts per prompt", "batches", [*batches], sizes, include=(0.0,)),
        line_chart("Reasons for stopping", "batches", [*batches], [one for one in stops if any(one.y)], include=(0.0,)),
    ]


def stop_rows(rounds: list[LoggedRound]) -> list[tuple[str, str, str]]:
    """Return batch, prompt and reason of some of the last groups."""
    rows = ((f"{kept.step:,}", one.prompt, one.stop_reason) for kept in rounds for one in kept.samples)
    return [row for row in dict.fromkeys(rows) if row[-1]][-SHOWN_STOPS:]


def target_verdicts(report: RunReport) -> list[Conclusion]:
    if not (variance := allocation.overall_variance(report)):
        return []
    question, advice = "Was the variance target met?", allocation.advice(variance)
    text = f"Relative to equal groups: {allocation.variances(variance, between=False)}."
    more = "A longer run measures more, and so does learner.measure_every = 1."
    if variance.measured is None or variance.margin is None:
        return [Conclusion(question, "Too few measurements", "unclear", text, more)]
    limit = (1 + TOLERANCE) * variance.target
    text += f" A measured variance of up to {limit:.3g} counts as met."
    text += f" The variance between prompts, {variance.between_prompts or 0:.2g}, is no part of the target."
    if variance.measured + variance.margin <= limit:
        return [Conclusion(question, "Yes", "good", text, advice)]
    if variance.measured - variance.margin <= limit:
        return [Conclusion(question, "Within the measurement's error", "unclear", text, advice or more)]
    remedy = "Raise allocation.max_rollouts if many groups have reached it, or else lower the target by this factor."
    return [Conclusion(question, "No", "bad", text, f"{remedy} {advice}")]
