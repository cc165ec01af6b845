"""A comparison as tables of text, which the terminal and the page both show."""

from __future__ import annotations

import json
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from gvm_stream.commands.compare.curves import SAME_COST
from gvm_stream.commands.compare.intervals import MeanInterval, RatioInterval
from gvm_stream.commands.compare.result import ArmResult, CostToTarget, RunComparison
from gvm_stream.commands.compare.runs import Cost
from gvm_stream.runner.display.terminal import SHARES, UNBOUNDED, UNKNOWN, clock, count, share, with_margin

MAX_CHARACTERS = 200
"""Length of a key's value above which its middle is left out."""
CURVE_POINTS = 5
"""Greatest number of evaluations in a row of the terminal."""
COST_NAME: dict[Cost, str] = {"tokens": "tokens", "seconds": "time"}
COST_TEXT: dict[Cost, Callable[[float], str]] = {"tokens": count, "seconds": clock}


class TextTable(NamedTuple):
    title: str
    header: list[str]
    rows: list[list[str]]


def labels(comparison: RunComparison) -> list[str]:
    return [f"{number}: {arm.name}" for number, arm in enumerate(comparison.arms, 1)]


def legend(comparison: RunComparison) -> str:
    return (
        f"Intervals are 95 %, over seeds unless paired by prompt. Tokens are {comparison.token_name}, without those of "
        "evaluations. Time counts from the first evaluation, and includes the later ones. "
        f"Every score was measured: one at equal cost is that of an evaluation within {100 * SAME_COST:.0f} % of it, "
        "and the cost of a target is that of the first evaluation there. "
        "A ratio is the cost of arm 1 divided by that of the arm, so above 1 is better."
    )


def has_pass_at_k(comparison: RunComparison) -> bool:
    """Beside greedy accuracy, pass@k says something only with several samples."""
    several = any(len(arm.pass_at_k) > 1 for arm in comparison.arms)
    return comparison.measure == "accuracy" and (several or not comparison.greedy)


def results(comparison: RunComparison) -> list[TextTable]:
    """Return the table of the costs of the target, if there is one, and that of the accuracies."""
    arms = list(zip(labels(comparison), comparison.arms, strict=True))
    measured = [[*map(int, arm.pass_at_k)] for _, arm in arms if len(arm.pass_at_k) > 1]
    largest_common_k = min(map(max, measured), default=1)
    ks = [str(largest_common_k)] if has_pass_at_k(comparison) else []
    score = partial(_mean, text=share, bounds=SHARES if comparison.measure == "accuracy" else UNBOUNDED)
    at_equal = f"at {count(comparison.equal_tokens)} tokens", f"at {clock(comparison.equal_seconds)}"
    end = TextTable(
        f"Held-out {comparison.score}",
        ["arm", "seeds", "before", *at_equal, "final", *(f"pass@{k}" for k in ks), "tokens"],
        [
            [
                label,
                str(len(arm.runs)),
                share(arm.accuracy_before["mean"]),
                *map(score, (arm.accuracy_at_equal_tokens, arm.accuracy_at_equal_seconds, arm.accuracy_after)),
                *map(score, map(arm.pass_at_k.get, ks)),
                count(arm.tokens["mean"]),
            ]
            for label, arm in arms
        ],
    )
    if comparison.target_accuracy is None:
        return [end, *_changes(comparison)]
    costs = TextTable(
        f"To a held-out {comparison.score} of {comparison.target_accuracy:.3g}",
        ["arm", "tokens", "ratio of tokens", "time", "ratio of time"],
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
        for decoding, ends, name in (("sampled", run.sampled, measure), ("greedy", run.greedy, f"greedy_{measure}")):
            if ends and (change := run.changes.get(name)):
                interval = "{mean:+.3f} ({low:+.3f} to {high:+.3f})".format_map(change)
                rows.append([run.name, decoding, share(ends[0]), share(ends[-1]), interval])
    header = ["run", "decoding", "before", "final", "change, paired by prompt"]
    return [TextTable(f"Sampled and greedy {measure}", header, rows)] if rows else []


def curve(comparison: RunComparison, cost: Cost) -> TextTable:
    """Return the first and the last evaluation of each arm, and some of those between."""
    rows = []
    for label, arm in zip(labels(comparison), comparison.arms, strict=True):
        cells = [f"{share(found['mean'])} at {COST_TEXT[cost](at)}" for at, found in arm.evaluations(cost)]
        shown = sorted({round(i * (len(cells) - 1) / (CURVE_POINTS - 1)) for i in range(CURVE_POINTS)})
        *earlier, last = (cells[i] for i in shown)
        rows.append([label, *earlier, *[""] * (CURVE_POINTS - len(shown)), last])
    header = ["arm", "before", *[""] * (CURVE_POINTS - 2), "final"]
    return TextTable(f"{comparison.score.capitalize()} over {COST_NAME[cost]}", header, rows)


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


def _mean(found: MeanInterval | None, text: Callable[[float], str], bounds: tuple[float, float]) -> str:
    if found is None:
        return UNKNOWN
    mean, half = found["mean"], found["half_width"]
    return text(mean) if half is None else with_margin(mean, half, text, bounds)


def _cost(arm: ArmResult, cost: CostToTarget | None, text: Callable[[float], str]) -> tuple[str, str]:
    assert cost is not None
    reached = len(cost.runs) - cost.runs.count(None)
    missed = f"{reached} of {len(cost.runs)} seeds" if reached else "not reached"
    ratio = UNKNOWN
    if cost.ratio:
        ratio = f"≥ {ratio_text(cost.ratio)}" if cost.at_least else ratio_text(cost.ratio)
        if not cost.ratio["interval"]:
            ratio += " (one seed)"
    return _mean(cost.mean, text, UNBOUNDED) if cost.mean else missed, "not comparable" if arm.not_comparable else ratio


def ratio_text(ratio: RatioInterval) -> str:
    def text(value: float) -> str:
        return f"{value:.2f}" if value < 1000 else f"{value:.0e}"

    return text(ratio["times"]) + (" ({} to {})".format(*map(text, ratio["interval"])) if ratio["interval"] else "")
