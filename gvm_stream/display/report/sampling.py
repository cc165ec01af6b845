"""The report's view of group sizes, reasons for stopping, and the variance against its target."""

from __future__ import annotations

import msgspec

from gvm_stream.broker.rollout_log import LoggedRound
from gvm_stream.display import allocation
from gvm_stream.display.report.charts import Chart, Series, floats, line_chart
from gvm_stream.display.report.conclusions import Conclusion
from gvm_stream.wire.messages import RelativeVariance
from gvm_stream.wire.report import RunReport

TOLERANCE = 0.15
"""Relative miss of a variance target that counts as none."""
SHOWN_STOPS = 12


def target_charts(report: RunReport) -> list[Chart]:
    found = {row["step"] + 1: one for row in report["history"]["steps"] if (one := row.get("variance"))}
    if not (found and (overall := allocation.overall_variance(report))):
        return []
    rows = msgspec.convert([*found.values()], list[RelativeVariance])
    shown = [(one.measured, one.margin) if allocation.measured(one) else (None, None) for one in rows]
    curves = [
        Series("predicted", floats(one.predicted for one in rows)),
        Series("measured", *map(floats, zip(*shown, strict=True))),
        Series(
            "between prompts", floats(one.between_prompts if allocation.between_prompts(one) else None for one in rows)
        ),
    ]
    curves += [Series("target", floats(one.target for one in rows))] * bool(overall.target)
    note = (
        "Sampling variance of the recent batches; equal groups have 1. The variance between prompts adds to it. "
        "Measurements have their 95 % interval, and are left out while that is too wide."
    )
    title = "Variance and its target" if overall.target else "Variance against equal groups"
    return [line_chart(title, "batches", [*found], curves, include=(0.0,), note=note)]


def sampling_charts(report: RunReport) -> list[Chart]:
    if not (batches := allocation.sampling_by_batch(report)):
        return []
    sizes = [Series(key, [getattr(row, key) for row in batches.values()]) for key in ("mean", "fewest", "most")]
    labels = allocation.stop_labels(allocation.overall_variance(report))
    stops = [Series(words, [row.stops.get(stop, 0) for row in batches.values()]) for stop, words in labels.items()]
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
    question = "Was the variance target met?" if variance.target else "Was the variance below that of equal groups?"
    text, advice = (
        f"Relative to equal groups: {allocation.variances(variance, between=False)}.",
        allocation.advice(variance),
    )
    more = "A longer run measures more, and so does a lower learner.measure_every."
    low, high = variance.measured_low, variance.measured_high
    if low is None or high is None or not allocation.measured(variance):
        if not allocation.measures(report):
            return [Conclusion(question, "Not measured", "unclear", f"{text} {allocation.MEASURING_OFF}.", "")]
        text += f" There is no measurement: {allocation.why_unmeasured(variance)}."
        return [Conclusion(question, "Too few measurements", "unclear", text, more)]
    limit = (1 + TOLERANCE) * variance.target if variance.target else 1.0
    text += f" A measured variance of up to {limit:.3g} counts as met." * bool(variance.target)
    if between := allocation.between_prompts(variance):
        text += f" The variance between prompts, {between}, adds to it."
    if high <= limit:
        return [Conclusion(question, "Yes", "good", text, advice)]
    if low <= limit:
        return [Conclusion(question, "Within the measurement's error", "unclear", text, advice or more)]
    remedy = "Raise allocation.max_rollouts if many groups have reached it, or else lower the target by this factor."
    return [Conclusion(question, "No", "bad", text, f"{remedy} {advice}" if variance.target else "")]
