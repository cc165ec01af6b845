"""The report's view of the gradient's variance: against uniform groups at the same cost, and against its target."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from gvm_stream.allocator.monitoring.same_cost import TOLERANCE
from gvm_stream.broker.history.variance import shown_figures
from gvm_stream.runner.display import allocation
from gvm_stream.runner.display.report.charts import Chart, Series, batch_chart, floats
from gvm_stream.runner.display.report.conclusions import Conclusion
from gvm_stream.stream.protocol.messages import RelativeVariance, SameCostVariance, VarianceFigures
from gvm_stream.stream.report.schema import RunReport

UNCERTAIN = "Within the measurement's error"
MEASURE_MORE = "A longer run measures more, and so does a lower learner.measure_every."
WHAT_TO_CHANGE = "Allocation has not lowered the variance. docs/allocation.md says what to change then."
INTERVALS = "Measurements have their 95 % interval, and are left out while that is too wide."


def variance_charts(report: RunReport) -> list[Chart]:
    found = {row["step"] + 1: one for row in report["history"]["steps"] if (one := row.get("variance"))}
    batches = msgspec.convert(found, dict[int, RelativeVariance])
    charts = []
    if same_cost := {batch: one.same_cost for batch, one in batches.items() if one.same_cost}:
        between = floats(shown_figures(one).between_prompts for one in same_cost.values())
        curves = [
            *_sampling_curves(same_cost),
            Series("between prompts", between),
            Series("uniform groups", [1.0] * len(same_cost)),
        ]
        note = f"Sampling variance of the recent batches. The variance between prompts adds to it. {INTERVALS}"
        charts.append(batch_chart("Variance at the same cost", same_cost, curves, note))
    if targeted := {batch: one for batch, one in batches.items() if one.target}:
        curves = [*_sampling_curves(targeted), Series("target", floats(one.target for one in targeted.values()))]
        note = f"Equal groups of allocation.rollouts_per_prompt have 1. {INTERVALS}"
        charts.append(batch_chart("Variance and its target", targeted, curves, note))
    return charts


def _sampling_curves(batches: Mapping[int, VarianceFigures]) -> list[Series]:
    shown = [shown_figures(one) for one in batches.values()]
    return [
        Series("predicted", floats(one.predicted for one in shown)),
        Series("measured", floats(one.measured for one in shown), floats(one.margin for one in shown)),
    ]


def variance_verdicts(report: RunReport) -> list[Conclusion]:
    verdicts = []
    if variance := allocation.overall_variance(report):
        if variance.same_cost:
            verdicts.append(_same_cost_verdict(report, variance.same_cost))
        if variance.target:
            verdicts.append(_target_verdict(report, variance))
    return verdicts


def _same_cost_verdict(report: RunReport, variance: SameCostVariance) -> Conclusion:
    question = "Was the variance below that of uniform groups at the same cost?"
    text = f"Variance: {allocation.at_same_cost(variance)}."
    shown = shown_figures(variance)
    if shown.measured is None or shown.margin is None:
        return _unmeasured(report, variance, question, text)
    if shown.measured < 1 - TOLERANCE and shown.measured + shown.margin < 1:
        return Conclusion(question, "Yes", "good", text)
    if shown.measured > 1 + TOLERANCE and shown.measured - shown.margin > 1:
        return Conclusion(question, "No", "bad", text, WHAT_TO_CHANGE)
    if shown.margin <= TOLERANCE:
        return Conclusion(question, "About the same", "unclear", text, WHAT_TO_CHANGE)
    return Conclusion(question, UNCERTAIN, "unclear", text, MEASURE_MORE)


def _target_verdict(report: RunReport, variance: RelativeVariance) -> Conclusion:
    question = "Was the variance target met?"
    text = f"Variance: {allocation.against_target(report, variance)}."
    shown, advice = shown_figures(variance), allocation.advice(variance)
    if shown.measured is None or shown.margin is None:
        return _unmeasured(report, variance, question, text)
    limit = (1 + TOLERANCE) * variance.reference
    text += f" A measured variance of up to {limit:.3g} counts as met."
    if shown.measured + shown.margin <= limit:
        return Conclusion(question, "Yes", "good", text, advice)
    if shown.measured - shown.margin <= limit:
        return Conclusion(question, UNCERTAIN, "unclear", text, advice or MEASURE_MORE)
    remedy = (
        "The variance has missed its target. Raise allocation.max_rollouts if many groups have reached it, or else "
        "lower the target by the same factor."
    )
    return Conclusion(question, "No", "bad", text, f"{remedy} {advice}")


def _unmeasured(report: RunReport, variance: VarianceFigures, question: str, text: str) -> Conclusion:
    if not allocation.measures(report):
        return Conclusion(question, "Not measured", "unclear", f"{text} {allocation.MEASURING_OFF}.")
    text += f" There is no measurement: {allocation.why_unmeasured(variance)}."
    return Conclusion(question, "Too few measurements", "unclear", text, MEASURE_MORE)
