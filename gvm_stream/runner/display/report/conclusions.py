"""Conclusions about a run, in words: what allocation gained, and what the bottleneck was.

If an interval does not allow a clear conclusion, the answer says so.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal, NamedTuple

from gvm_stream.allocator.monitoring.gain import MIN_GROUPS
from gvm_stream.stream.report.schema import RunReport

TRAINER_BOUND, GENERATION_BOUND = 0.15, 0.4
"""Bounds on the share of the time that the learner waited for rollouts. Below the first, the trainer is the bottleneck;
above the second, generation is."""
PACE_BOUND = 0.75
"""Share of the measured pace above which a side is the bottleneck, where the waiting does not tell."""
VERIFIER_BOUND = 0.2
"""Share of the producers' time in which all their rollouts waited for verdicts, above which the verifier is the
bottleneck."""
SMALL_GAIN = 1.2
"""Gain over uniform sampling up to which the choice of prompts counts as making little difference."""
NOT_MEASURED = "Not measured"

Tone = Literal["good", "bad", "unclear"]


class Conclusion(NamedTuple):
    question: str
    answer: str
    tone: Tone
    text: str
    advice: str = ""
    points: Sequence[str] = ()


def allocation_helps(report: RunReport) -> Conclusion:
    question, allocation = "What did allocation save?", report["allocation"]
    gain = allocation["gain_over_uniform"]
    visits = f"{gain['allocated_visits']:,} allocated groups and {gain['uniform_visits']:,} uniform control groups"
    if allocation["policy"] == "uniform":
        return Conclusion(
            question, "Not in use", "unclear", "The policy is uniform: every prompt gets the same number of rollouts."
        )
    if allocation["design"] == "reference":
        return Conclusion(
            question, "Not comparable", "unclear",
            f"As published, {allocation['policy']} estimates another gradient than uniform sampling does. That its "
            "estimate is more or less noisy does not say whether it helps.",
            "Compare held-out accuracies after equally many generated tokens, over several seeds.",
        )  # fmt: skip
    measure = allocation.get("gain_measure", "variance")
    if measure is None or (measure == "variance" and _all_alike(report)):
        return Conclusion(
            question, "Nothing to compare", "unclear",
            f"With {allocation['policy']}, every prompt got as many rollouts as uniform sampling gives it.",
            'allocation.policy = "elimination" also chooses the prompts, and measures what that gains.',
        )  # fmt: skip
    factor, low, high = gain["gain"], gain["low"], gain["high"]
    if factor is None or low is None or high is None:
        return Conclusion(
            question, NOT_MEASURED, "unclear",
            _why_no_gain(measure, gain["uniform_visits"]),
            "allocation.shadow_uniform sets the share of control groups.",
        )  # fmt: skip
    quantity = "reward variance" if measure == "signal" else "gradient precision"
    text = (
        f"Per token, {allocation['policy']} has {factor:.2f} times the {quantity} of uniform sampling "
        f"(95 % interval {low:.2f} to {high:.2f}, from {visits})."
    )
    timed = allocation.get("time_gain_over_uniform")
    if timed and timed["gain"] is not None and timed["low"] is not None and timed["high"] is not None:
        interval = f"{timed['low']:.2f} to {timed['high']:.2f}"
        text += f" Per second of the measured costs, the factor is {timed['gain']:.2f} ({interval})."
        if report["config"]["allocation"].get("cost") == "seconds":
            factor, low, high = timed["gain"], timed["low"], timed["high"]
    elif timed and report.get("costs"):
        known = f"{timed['uniform_visits']} control groups"
        text += f" The gain in time is not known yet: the batches with measured costs have only {known}."
    small = 1 / SMALL_GAIN <= factor <= SMALL_GAIN
    if small and not low <= 1 <= high:
        advice = f"Up to a factor of about {SMALL_GAIN:g}, expect little from the choice of prompts."
        return Conclusion(question, "Little difference", "unclear", text, advice)
    if low > 1:
        return Conclusion(question, "More signal to learn from", "good", text)
    if high < 1:
        return Conclusion(
            question,
            "Less signal to learn from",
            "bad",
            text,
            'Allocation has cost signal: try allocation.policy = "uniform".',
        )
    return Conclusion(
        question, "No gain is shown", "unclear", f"{text} The interval includes 1.",
        "The interval narrows with the number of groups, and with a larger allocation.shadow_uniform.",
    )  # fmt: skip


def _why_no_gain(measure: str, controls: int) -> str:
    start = "The gain over uniform sampling is not measured: it takes"
    if measure == "signal" and controls >= MIN_GROUPS:
        return f"{start} {MIN_GROUPS} control groups with mixed rewards, and the run had fewer among its {controls:,}."
    return f"{start} {MIN_GROUPS} control groups or more, with mixed rewards, and the run had {controls:,} in all."


def selects_prompts(report: RunReport) -> bool:
    """Return whether the policy drew its prompts. Older reports only have its name."""
    return report["allocation"].get("selects_prompts", report["allocation"]["policy"] == "elimination")


def _all_alike(report: RunReport) -> bool:
    """Return whether every prompt was sampled in turn with a single rollout, as control groups are too."""
    allocation, settings = report["allocation"], report["config"]["allocation"]
    visits, rollouts = (sum(row[key] for row in allocation.get("by_acceptance", [])) for key in ("visits", "rollouts"))
    return not selects_prompts(report) and settings["rollouts_per_prompt"] == 1 and 0 < rollouts <= visits


def bottleneck(report: RunReport) -> Conclusion:
    question, waited = "What held it up?", report["learner_wait_share"]
    verifying = report["producer_shares"]["verifier"]
    if waited is None or not report["history"]["steps"]:
        return Conclusion(question, "Cannot be told", "unclear", "No batch was trained.")
    text = f"The learner waited for rollouts in {waited:.0%} of the time, evaluations included."
    if verifying is not None and verifying > VERIFIER_BOUND:
        return Conclusion(
            question, "Verification", "bad",
            f"{text} The producers only waited for the verifier in {verifying:.0%} of their time.",
            "Verification sets the pace: raise verifier.workers, or lower verifier.timeout_s if a few checks are slow.",
        )  # fmt: skip
    costs = report.get("costs")
    if costs and waited >= TRAINER_BOUND and costs["pace"].get("verification", 0) > PACE_BOUND:  # it outlives a kill
        text += f" Verification sets {costs['pace']['verification']:.0%} of the pace."
        advice = "Verification sets the pace: raise verifier.workers, or make the reward async."
        return Conclusion(question, "Verification", "bad", text, advice)
    pace = costs["pace"] if costs and TRAINER_BOUND <= waited <= GENERATION_BOUND else {}
    if waited > GENERATION_BOUND or pace.get("generation", 0) > PACE_BOUND:
        return Conclusion(
            question, "Generation", "unclear", text,
            "Generation sets the pace: more or faster producers (run.producers, producer.slots) shorten the run.",
        )  # fmt: skip
    if waited < TRAINER_BOUND or pace.get("training", 0) > PACE_BOUND:
        spare = " Fewer producers may do." if report["config"]["run"].get("producers", 1) > 1 else ""
        return Conclusion(
            question, "The trainer", "unclear",
            f"{text} Saving rollouts would therefore not shorten the run.",
            f"Training sets the pace: give the learner more devices or larger micro-batches.{spare}",
        )  # fmt: skip
    return Conclusion(question, "Nothing alone", "good", f"{text} Generation and training are about in balance.")
