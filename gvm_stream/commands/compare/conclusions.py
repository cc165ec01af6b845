"""The verdicts of a comparison. One is only given if an interval over seeds supports it."""

from __future__ import annotations

from typing import get_args

from gvm_stream.commands.compare.result import ArmResult, RunComparison
from gvm_stream.commands.compare.runs import Cost
from gvm_stream.commands.compare.tables import COST_NAME, COST_TEXT, ratio_text
from gvm_stream.runner.display.report.conclusions import Conclusion

ONE_SEED = "With one seed, that may be chance."
UNSEEN = "The arm that is behind may have been there as early, but was not evaluated then."


def conclusions(comparison: RunComparison) -> list[Conclusion]:
    """Return for each arm but the first whether it leads that one at equal cost, and whether it saves anything."""
    found = []
    for number, arm in enumerate(comparison.arms[1:], 2):
        if arm.not_comparable:
            question, text = f"Is arm {number} better than arm 1?", "The two arms were evaluated differently."
            found.append(Conclusion(question, "Not comparable", "unclear", text))
        else:
            found += [judge(comparison, number, cost) for judge in (_lead, _saving) for cost in get_args(Cost)]
    return found


def _lead(comparison: RunComparison, number: int, cost: Cost) -> Conclusion:
    first, arm, at = comparison.arms[0], comparison.arms[number - 1], comparison.equal(cost)
    question = f"Is arm {number} better than arm 1 at equal {COST_NAME[cost]}?"
    spent = f"{COST_TEXT[cost](at)} tokens" if cost == "tokens" else COST_TEXT[cost](at)
    least, greatest = arm.lead_bounds[cost]
    if cost in arm.leads:
        lead, text = least, f"At {spent}, its {comparison.score} differs by"
    elif least["mean"] > 0 or greatest["mean"] < 0:
        lead = least if least["mean"] > 0 else greatest
        text = f"By the evaluations before and after {spent}, its {comparison.score} differs by at least"
    else:
        return Conclusion(question, "Cannot be told", "unclear", f"Not all runs were evaluated at {spent}.")
    mean, half = lead["mean"], lead["half_width"]
    text += f" {mean:+.3f}"
    if half is None or _has_one_seed(first, arm):
        return Conclusion(question, "Cannot be told", "unclear", f"{text}. {ONE_SEED}")
    text += f" ({mean - half:+.3f} to {mean + half:+.3f})."
    if abs(mean) <= half:
        return Conclusion(question, "No lead is shown", "unclear", f"{text} The interval includes 0.")
    behind = first if mean > 0 else arm
    if doubt := _time_lost(behind, cost):
        return Conclusion(question, "Cannot be told", "unclear", f"{text} {doubt}")
    if mean > 0:
        return Conclusion(question, "Yes", "good", text)
    return Conclusion(question, "No, it is worse", "bad", text)


def _saving(comparison: RunComparison, number: int, cost: Cost) -> Conclusion:
    first, arm, target = comparison.arms[0], comparison.arms[number - 1], f"target {comparison.measure}"
    less, much = ("fewer tokens", "many tokens") if cost == "tokens" else ("less time", "much time")
    question, needed = f"Does arm {number} need {less} than arm 1?", arm.to_target(cost)
    if needed is None or needed.ratio is None:
        text = f"Some runs never reach the {target}, or begin above it." if needed else "There is no target."
        return Conclusion(question, "Cannot be told", "unclear", text)
    times = f"at least {ratio_text(needed.ratio)}" if needed.at_least else ratio_text(needed.ratio)
    text = f"To reach the {target}, arm 1 needs {times} times as {much} as arm {number}."
    if needed.ratio["interval"] is None or _has_one_seed(first, arm):
        return Conclusion(question, "Cannot be told", "unclear", f"{text} {ONE_SEED}")
    low, high = needed.ratio["interval"]
    if low <= 1 <= high:
        return Conclusion(question, "No saving is shown", "unclear", f"{text} The interval includes 1.")
    behind = first if low > 1 else arm
    if low <= 1 and needed.at_least:
        return Conclusion(question, "Cannot be told", "unclear", f"{text} A longer run of arm 1 would tell.")
    if doubt := _time_lost(behind, cost) if needed.seen_behind else UNSEEN:
        return Conclusion(question, "Cannot be told", "unclear", f"{text} {doubt}")
    if low > 1:
        return Conclusion(question, "Yes", "good", text)
    return Conclusion(question, "No, it needs more", "bad", text)


def _time_lost(behind: ArmResult, cost: Cost) -> str:
    """Return a sentence if restarts may be why this arm is behind, and otherwise an empty string."""
    names = ", ".join(run.name for run in behind.runs if run.restarted)
    if cost != "seconds" or not names:
        return ""
    return f"A restart may have caused that: run {names} again from the beginning."


def _has_one_seed(*arms: ArmResult) -> bool:
    return any(arm.seeds < 2 for arm in arms)
