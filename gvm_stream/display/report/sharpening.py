"""Interprets the greedy evaluations of a run: whether they can judge it, and whether they show sharpening."""

from __future__ import annotations

from gvm_stream.broker.history.entropy import entropy_trend
from gvm_stream.heldout_scores import Measure, estimate, heldout_changes, only_sampled_rose, valid_evaluations
from gvm_stream.wire.report import HeldoutChange, RunReport


def deciding_changes(report: RunReport, measure: Measure) -> dict[str, HeldoutChange]:
    """Return the held-out changes that tell whether the run has learned."""
    changes = heldout_changes(report)
    if _rewards_variety(report, measure):
        return {name: change for name, change in changes.items() if not name.startswith("greedy_")}
    return changes


def greedy_note(report: RunReport, measure: Measure) -> str:
    """Return a note if the greedy change tells another story than the sampled one, or else an empty string."""
    changes = heldout_changes(report)
    if not ((sampled := changes.get(measure)) and (greedy := changes.get(f"greedy_{measure}"))):
        return ""
    if _rewards_variety(report, measure):
        return (
            f"The greedy {measure} does not decide: responses are judged in groups, and sampled groups score higher "
            "than greedy ones, whose responses are all the same."
        )
    sharper = greedy["high"] < sampled["mean"] and _may_have_sharpened(report, measure)
    if only_sampled_rose(changes, measure):
        note = f"Only the sampled {measure} rose by more than its error, and the greedy {measure} did not."
        if sharper:
            note += (
                " That is what sharpening gives: the model samples its likeliest answers more often, but they are not "
                "shown to be better."
            )
        elif greedy["high"] >= sampled["mean"]:
            note += " Its interval also allows an equal rise. More held-out prompts (eval.prompts) would tell."
        return note
    if sharper and 0 < greedy["high"] < sampled["low"] / 2:
        return f"Most of the rise is sharpening: the greedy {measure} rose less than half as much as the sampled one."
    return ""


def _may_have_sharpened(report: RunReport, measure: Measure) -> bool:
    """Return False if a figure rules out sharpening, which lowers the entropy and lifts the sampled score towards the
    greedy one."""
    entropy = entropy_trend(row["stats"].get("entropy") for row in report["history"]["steps"])
    if entropy and entropy.last > entropy.first:
        return False
    return _sampled_lead(report, measure, 0) < 0 and not _ends_above_greedy(report, measure)


def _rewards_variety(report: RunReport, measure: Measure) -> bool:
    """Return whether responses are judged in groups, and equal ones score worse than sampled ones."""
    grouped = report.get("judged_in_groups", report["config"].get("verifier", {}).get("group") is True)
    return grouped and _ends_above_greedy(report, measure)


def _ends_above_greedy(report: RunReport, measure: Measure) -> bool:
    """Return whether the last sampled score exceeds the greedy one by more than the error of its own change."""
    change = heldout_changes(report).get(measure)
    return change is not None and _sampled_lead(report, measure, -1) > change["mean"] - change["low"]


def _sampled_lead(report: RunReport, measure: Measure, evaluation: int) -> float:
    """Return the sampled score of an evaluation minus its greedy score, or 0 if one is missing."""
    row = valid_evaluations(report)[evaluation]
    sampled, greedy = estimate(row, measure)[0], estimate(row.get("greedy"), measure)[0]
    return 0.0 if sampled is None or greedy is None else sampled - greedy
