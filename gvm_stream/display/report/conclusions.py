"""Conclusions about a run, in words: did it learn, did allocation help, what was the bottleneck, was it sound, did its
entropy collapse.

If an interval does not allow a clear conclusion, the answer is that it cannot be told.
"""

from __future__ import annotations

import math
from typing import Literal, NamedTuple

from gvm_stream.broker.history.entropy import ADVICE, COLLAPSED_SHARE, MEANING, WINDOW, entropy_trend
from gvm_stream.display.learning_rate import rate_warning
from gvm_stream.display.report.doubt import change_doubt
from gvm_stream.display.report.sharpening import deciding_changes, greedy_note
from gvm_stream.display.terminal import count, share, without_verdict
from gvm_stream.display.training_reward import training_reward
from gvm_stream.heldout_scores import Z95 as Z95
from gvm_stream.heldout_scores import (
    change_in_words,
    estimate,
    heldout_changes,
    measure_of,
    only_sampled_rose,
    unpaired_margin,
    valid_evaluations,
)
from gvm_stream.wire.report import RunReport, rows_by_reason

TRAINER_BOUND, GENERATION_BOUND = 0.15, 0.4
"""Bounds on the share of the time that the learner waited for rollouts. Below the first, the trainer is the bottleneck;
above the second, generation is."""
PACE_BOUND = 0.75
"""Share of the measured pace above which a side is the bottleneck, where the waiting does not tell."""
VERIFIER_BOUND = 0.2
"""Share of the producers' time in which all their rollouts waited for verdicts, above which the verifier is the
bottleneck."""
MIN_ESS = 0.5
"""Smallest acceptable effective sample size, as a share of the rollouts. Below it, half of the rollouts are wasted
because they are off-policy."""
SMALL_GAIN = 1.2
"""Gain over uniform sampling up to which uniform groups have learned as well in races (docs/results.md)."""
NO_SAVING = (
    'This is no measured saving. For that, compare with a run that has allocation.policy = "uniform" and '
    'allocation.estimates = "learned".'
)
RANKING_REWARDS = (
    "Rewards that only rank the responses of a group always have the same mean. With those, a held-out set with a "
    "verifier of its own (data.heldout_sets) shows progress."
)

Tone = Literal["good", "bad", "unclear"]


class Conclusion(NamedTuple):
    question: str
    answer: str
    tone: Tone
    text: str
    advice: str = ""


def verdicts(report: RunReport) -> list[Conclusion]:
    return [learned(report), allocation_helps(report), bottleneck(report), sound(report), collapsed(report)]


def learned(report: RunReport) -> Conclusion:
    """Compare the first and the last evaluation. Greedy decoding decides, if it was measured and can judge."""
    question, measure, evaluations = "Did it learn?", measure_of(report), valid_evaluations(report)
    rows = [(row, value) for row in evaluations if (value := estimate(row, measure)[0]) is not None]
    if report.get("heldout_prompts") == 0:
        text = "The run has no held-out prompts, so nothing was evaluated."
        text += f" Its training reward was {training_reward(report)}."
        advice = "`gvm-stream eval` with --data.heldout measures the model and its checkpoints."
        return Conclusion(question, "Not evaluated", "unclear", text, advice)
    if len(rows) < 2:
        since = report.get("reward_since")
        why = f" The reward changed after batch {since}, so earlier ones do not count." if since else ""
        return Conclusion(
            question, "Cannot be told", "unclear", f"The run has fewer than two valid evaluations.{why}",
            "One is made before training, one after, and one every eval.every_steps batches.",
        )  # fmt: skip
    (first, before), (last, after) = rows[0], rows[-1]
    constant = all(math.isclose(value, before, abs_tol=1e-9) for _, value in rows)
    if constant and (measure == "reward" or (not before and last.get("reward") == 0)):
        text = f"Held-out reward was {share(before)} at every evaluation, and there are no successes to go by."
        advice = (
            RANKING_REWARDS if report.get("judged_in_groups", True) else "`gvm-stream rollouts` shows the responses."
        )
        return Conclusion(question, "Cannot be told", "unclear", text, advice)
    change, batches, changes = after - before, last["step"] - first["step"], heldout_changes(report)
    text = f"Held-out {measure} went from {share(before)} to {share(after)} in {batches} batches: "
    if sampled := changes.get(measure):
        text, low, high = f"{text}{change_in_words(sampled)}.", sampled["low"], sampled["high"]
    elif (half := unpaired_margin(estimate(first, measure), estimate(last, measure), measure=measure)) is None:
        advice = "There is no interval with a single held-out prompt, or for an evaluation by an earlier version."
        return Conclusion(question, "Cannot be told", "unclear", f"{text}{change:+.3f}.", advice)
    else:  # earlier releases kept no scores by prompt, so the errors are taken for independent
        limit = 1.0 if 0 <= before <= 1 and 0 <= after <= 1 and measure == "accuracy" else math.inf
        low, high = max(change - half, -limit), min(change + half, limit)
        text += f"{change:+.3f} (95 % interval {low:+.3f} to {high:+.3f}, clustered by prompt)."
    if greedy := changes.get(f"greedy_{measure}"):
        ends = " to ".join(share(estimate(row.get("greedy"), measure)[0]) for row in (first, last))
        text += f" With greedy decoding, it went from {ends}: {change_in_words(greedy)}."
    changes, note = deciding_changes(report, measure), greedy_note(report, measure)
    if greedy := changes.get(f"greedy_{measure}"):
        low, high = greedy["low"], min(high, greedy["high"])
    if any(not one["low"] <= 0 <= one["high"] for one in changes.values()) and (doubt := change_doubt(report)):
        return Conclusion(question, "Cannot be told", "unclear", text, doubt)
    tone: Tone = "bad" if high < 0 else "unclear"
    if only_sampled_rose(changes, measure):
        return Conclusion(question, "Only when sampled", tone, text, note)
    if high < 0 < low:
        return Conclusion(question, "Only when greedy", "unclear", text, f"The sampled {measure} fell.")
    if low > 0:
        return Conclusion(question, "Yes", "good", text, note)
    if (reward := changes.get("reward")) and reward["low"] > 0:
        return Conclusion(
            question, "Only the reward rose", tone, f"{text} The reward changed by {change_in_words(reward)}.",
            "Training follows the reward. `gvm-stream rollouts` shows what earns it without being a success.",
        )  # fmt: skip
    if high < 0:
        advice = report.get("harm") or "Look at loss, gradient norm and mismatch; try a lower learner.lr."
        return Conclusion(question, "It got worse", "bad", text, advice)
    key = " (eval.prompts)" * ("not_evaluated" in rows_by_reason(report))
    advice = f"More held-out prompts{key} or more batches would tell."
    return Conclusion(question, "Cannot be told", "unclear", text, advice)


def allocation_helps(report: RunReport) -> Conclusion:
    question, allocation = "Does allocation help?", report["allocation"]
    gain = allocation["gain_over_uniform"]
    visits = f"{gain['allocated_visits']} allocated groups and {gain['uniform_visits']} uniform control groups"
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
            question, "Not measured", "unclear",
            f"{visits} are too few to compare, or too few of them have mixed rewards.",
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
        advice = f"Up to a factor of about {SMALL_GAIN:g}, expect uniform groups to learn as well (docs/results.md)."
        return Conclusion(question, "Little difference", "unclear", text, advice)
    if low > 1:
        return Conclusion(question, "More signal", "good", text, NO_SAVING)
    if high < 1:
        return Conclusion(question, "Less signal", "bad", text, 'Try allocation.policy = "uniform" for such a run.')
    return Conclusion(
        question, "Cannot be told", "unclear", f"{text} The interval includes 1, which means no gain.",
        "The interval narrows with the number of groups, and with a larger allocation.shadow_uniform.",
    )  # fmt: skip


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
            "Raise verifier.workers, or lower verifier.timeout_s if a few responses take long.",
        )  # fmt: skip
    costs = report.get("costs")
    if costs and waited >= TRAINER_BOUND and costs["pace"].get("verification", 0) > PACE_BOUND:  # it outlives a kill
        text += f" Verification sets {costs['pace']['verification']:.0%} of the pace."
        return Conclusion(question, "Verification", "bad", text, "Raise verifier.workers, or make the reward async.")
    pace = costs["pace"] if costs and TRAINER_BOUND <= waited <= GENERATION_BOUND else {}
    if waited > GENERATION_BOUND or pace.get("generation", 0) > PACE_BOUND:
        return Conclusion(
            question, "Generation", "unclear", text,
            "More or faster producers (run.producers, producer.slots) shorten the run; so does what saves rollouts.",
        )  # fmt: skip
    if waited < TRAINER_BOUND or pace.get("training", 0) > PACE_BOUND:
        return Conclusion(
            question, "The trainer", "unclear",
            f"{text} Saving rollouts would therefore not shorten the run.",
            "Give the learner more devices or larger micro-batches; fewer producers would do.",
        )  # fmt: skip
    return Conclusion(question, "Nothing alone", "good", f"{text} Generation and training are about in balance.")


def sound(report: RunReport) -> Conclusion:
    question, steps = "Was it sound?", report["history"]["steps"]
    problems, advice = [], ""
    if report["outcome"] == "failed":
        problems.append(f"The run failed: {report['reason']}.")
    if not report["ledger_conserved"] or report["engine_tokens_unaccounted"]:
        problems.append(
            f"The account does not add up ({report['engine_tokens_unaccounted']} tokens of the engines are missing)."
        )
    if missing := without_verdict(report.get("without_verdict", {})):
        problems.append(f"There is no verdict for {missing}.")
    if errors := without_verdict(report.get("reward_errors", {})):
        problems.append(f"Errors of the reward count as failures: {errors}.")
    if problem := report.get("diagnosis"):
        problems.append(f"In the last batches, {problem}.")
    if warning := rate_warning(report):
        problems.append(f"{warning[0].upper()}{warning[1:]}.")
    skipped = sum(not row["trained"] for row in steps)
    if skipped:
        problems.append(f"{skipped} of {len(steps)} batches were skipped.")
    sizes = [ess for row in steps if (ess := row["stats"]["effective_sample_size"]) is not None]
    if sizes and min(sizes) < MIN_ESS:
        problems.append(f"The effective sample size fell to {min(sizes):.2f}: the rollouts were too far off-policy.")
        advice = "Lower allocation.max_lag or learner.lr."
    if problems:
        return Conclusion(question, "Not quite", "bad", " ".join(problems), advice)
    if not steps:
        return Conclusion(question, "Cannot be told", "unclear", "No batch was trained.")
    text = f"All {count(report['tokens']['generated'])} tokens are accounted for."
    if sizes:
        text += f" The effective sample size was {min(sizes):.2f} of the rollouts or more."
    return Conclusion(question, "Yes", "good", text)


def collapsed(report: RunReport) -> Conclusion:
    question, stats = "Did entropy collapse?", [row["stats"] for row in report["history"]["steps"]]
    trend = entropy_trend(row.get("entropy") for row in stats)
    if trend is None:
        return Conclusion(question, "Not measured", "unclear", "There are no two batches with the policy's entropy.")
    text = f"The policy's entropy went from {trend.first:.2g} to {trend.last:.2g} nats per token."
    if trend.collapsed:
        return Conclusion(question, "Yes", "bad", f"{text} {MEANING}", ADVICE)
    if trend.last < COLLAPSED_SHARE * trend.first and sum(bool(row.get("entropy")) for row in stats) < 2 * WINDOW:
        return Conclusion(question, "Cannot be told", "unclear", text, f"It takes {2 * WINDOW} batches to tell.")
    return Conclusion(question, "No", "good", text)
