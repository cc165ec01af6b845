"""A comparison as tables of text, which the terminal and the page both show."""

from __future__ import annotations

import json
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from gvm_stream.commands.compare.comparison import ArmResult, CostToTarget, RunComparison
from gvm_stream.commands.compare.intervals import MeanInterval, RatioInterval
from gvm_stream.commands.compare.runs import Cost
from gvm_stream.display.report.conclusions import Conclusion
from gvm_stream.display.terminal import SHARES, UNBOUNDED, UNKNOWN, clock, count, share, with_margin

MAX_CHARACTERS = 200
"""Length of a key's value above which its middle is left out."""
CURVE_POINTS = 6
LEGEND = (
    "Intervals are 95 %, over seeds unless paired by prompt. Tokens are those generated for training; time includes "
    "the start and the evaluations. "
    "A ratio is the cost of arm 1 divided by that of the arm, so above 1 is better."
)


class TextTable(NamedTuple):
    title: str
    header: list[str]
    rows: list[list[str]]


def labels(comparison: RunComparison) -> list[str]:
    return [f"{number}: {arm.name}" for number, arm in enumerate(comparison.arms, 1)]


def results(comparison: RunComparison) -> list[TextTable]:
    """Return the table of the costs of the target, if there is one, and that of the accuracies."""
    arms = list(zip(labels(comparison), comparison.arms, strict=True))
    measured = [[*map(int, arm.pass_at_k)] for _, arm in arms if len(arm.pass_at_k) > 1]
    k = str(min(map(max, measured), default=1))
    ks = [k] * (comparison.measure == "accuracy")
    score = partial(_mean, text=share, bounds=SHARES if comparison.measure == "accuracy" else UNBOUNDED)
    end = TextTable(
        f"Held-out {comparison.measure}",
        [
            "arm",
            "seeds",
            "before",
            f"at {count(comparison.equal_tokens)} tokens",
            "final",
            *(f"pass@{k}" for k in ks),
            "tokens",
        ],
        [
            [
                label,
                str(len(arm.runs)),
                share(arm.accuracy_before["mean"]),
                *map(score, (arm.accuracy_at_equal_tokens, arm.accuracy_after, *map(arm.pass_at_k.get, ks))),
                count(arm.tokens["mean"]),
            ]
            for label, arm in arms
        ],
    )
    if comparison.target_accuracy is None:
        return [end, *_changes(comparison)]
    costs = TextTable(
        f"To a held-out {comparison.measure} of {comparison.target_accuracy:.3g}",
        ["arm", "tokens", "times fewer", "time", "times faster"],
        [
            [label, *_cost(arm, arm.tokens_to_target, count), *_cost(arm, arm.seconds_to_target, clock)]
            for label, arm in arms
        ],
    )
    return [costs, end, *_changes(comparison)]


def _changes(comparison: RunComparison) -> list[TextTable]:
    """Return the table of each run's change with and without greedy decoding, if any run has the former."""
    measure, rows = comparison.measure, []
    for run in (run for arm in comparison.arms for run in arm.runs if run.greedy):
        for decoding, ends, name in (("sampled", run.accuracy, measure), ("greedy", run.greedy, f"greedy_{measure}")):
            if ends and (change := run.changes.get(name)):
                interval = "{mean:+.3f} ({low:+.3f} to {high:+.3f})".format_map(change)
                rows.append([run.name, decoding, share(ends[0]), share(ends[-1]), interval])
    header = ["run", "decoding", "before", "final", "change, paired by prompt"]
    return [TextTable(f"Sampled and greedy {measure}", header, rows)] if rows else []


def curve(comparison: RunComparison, cost: Cost) -> TextTable:
    """Return the mean accuracies at equal distances, up to the end of the longest arm."""
    over, text = ("tokens", count) if cost == "tokens" else ("time", clock)
    end = max(max(arm.evaluated_at(cost)) for arm in comparison.arms)
    points = [end * ((i + 1) / CURVE_POINTS) for i in range(CURVE_POINTS)]
    rows = [
        [label, *(share(found["mean"] if (found := arm.accuracy_at(cost, at)) else None) for at in points)]
        for label, arm in zip(labels(comparison), comparison.arms, strict=True)
    ]
    return TextTable(f"{comparison.measure.capitalize()} over {over}", ["arm", *map(text, points)], rows)


def keys(comparison: RunComparison) -> TextTable:
    """Return a row for each value of each key that differs, with the arms that have it."""
    rows = []
    for key, values in comparison.differing_keys.items():
        texts = [json.dumps(value, ensure_ascii=False) for value in values]
        for i, text in enumerate(dict.fromkeys(texts)):
            arms = ", ".join(str(number) for number, own in enumerate(texts, 1) if own == text)
            half = MAX_CHARACTERS // 2
            rows.append(
                ["" if i else key, arms, text if len(text) <= 2 * half else f"{text[:half]} ... {text[-half:]}"]
            )
    return TextTable("Keys that differ", ["key", "arms", "value"], rows)


def conclusions(comparison: RunComparison) -> list[Conclusion]:
    """Return for each arm but the first whether it needs fewer tokens than that one."""
    found, target = [], f"target {comparison.measure}"
    for number, arm in enumerate(comparison.arms[1:], 2):
        question, cost = f"Does arm {number} need fewer tokens than arm 1?", arm.tokens_to_target
        if arm.not_comparable:
            found.append(Conclusion(question, "Not comparable", "unclear", "The two arms were evaluated differently."))
        elif cost is None or cost.ratio is None:
            text = f"Some runs never reach the {target}, or begin above it." if cost else "There is no target."
            found.append(Conclusion(question, "Cannot be told", "unclear", text))
        else:
            text = (
                f"To reach the {target}, arm 1 needs {'at least ' * cost.at_least}{_ratio(cost.ratio)} times "
                f"as many tokens as arm {number}."
            )
            low, high = cost.ratio["interval"] or (1, 1)
            first = comparison.arms[0]
            if min(first.seeds, arm.seeds) < 2:
                low = high = 1
            if (low > 1 and first.reaches_target_unseen) or (high < 1 and arm.reaches_target_unseen):
                advice = "The slower arm was not evaluated on its way there. A lower eval.every_steps would tell."
                found.append(Conclusion(question, "Cannot be told", "unclear", f"{text} {advice}"))
            elif low > 1:
                found.append(Conclusion(question, "Yes", "good", text))
            elif high < 1 and not cost.at_least:
                found.append(Conclusion(question, "No, it needs more", "bad", text))
            else:
                found.append(Conclusion(question, "Cannot be told", "unclear", f"{text} More seeds would tell."))
    return found


def _mean(found: MeanInterval | None, text: Callable[[float], str], bounds: tuple[float, float]) -> str:
    if found is None:
        return UNKNOWN
    mean, half = found["mean"], found["half_width"]
    return text(mean) if half is None else with_margin(mean, half, text, bounds)


def _cost(arm: ArmResult, cost: CostToTarget | None, text: Callable[[float], str]) -> tuple[str, str]:
    assert cost is not None
    reached = len(cost.runs) - cost.runs.count(None)
    missed = f"{reached} of {len(cost.runs)} seeds" if reached else "not reached"
    ratio = "≥ " * cost.at_least + _ratio(cost.ratio) if cost.ratio else UNKNOWN
    return _mean(cost.mean, text, UNBOUNDED) if cost.mean else missed, "not comparable" if arm.not_comparable else ratio


def _ratio(ratio: RatioInterval) -> str:
    def text(value: float) -> str:
        return f"{value:.2f}" if value < 1000 else f"{value:.0e}"

    return text(ratio["times"]) + (" ({} to {})".format(*map(text, ratio["interval"])) if ratio["interval"] else "")
