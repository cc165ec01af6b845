"""Held-out scores: whether accuracy or reward measures a run, and their changes with 95 % intervals."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from statistics import fmean
from typing import Any, Literal, NamedTuple

from gvm_stream.stream.report.migrate import success_guessed, unpaired_change
from gvm_stream.stream.report.schema import EvaluationReport, HeldoutChange, HeldoutResult, RunReport

Measure = Literal["accuracy", "reward"]
Z95 = 1.96
MIN_SCORED = 0.8
"""Share of its samples that an evaluation needs verdicts for to decide anything."""


def is_complete(samples: float, planned: float) -> bool:
    return samples > 0 and samples >= MIN_SCORED * planned


def valid_evaluations(report: Mapping[str, Any]) -> list[EvaluationReport]:
    """Return the evaluations that can be compared: those of the last measure that have enough verdicts."""
    rows = report["history"]["evaluations"]
    return [row for row in rows if is_complete(row["samples"], row.get("planned", 0)) and not row.get("superseded")]


def choose_measure(evaluations: Iterable[tuple[float | None, float | None]], *, guessed: bool) -> Measure:
    """Return the measure for evaluations given as (accuracy, mean reward). It is the reward if there is no success or
    success is `guessed`, unless both figures are the same anyway."""
    scored = [(accuracy, reward) for accuracy, reward in evaluations if accuracy is not None]
    if all(reward in (None, accuracy) for accuracy, reward in scored):
        return "accuracy"
    return "reward" if guessed or not any(accuracy for accuracy, _ in scored) else "accuracy"


def target_score(evaluations: Sequence[tuple[float | None, float | None]], *, guessed: bool) -> float:
    """Return the highest score of the evaluations that `run.target_accuracy` is compared with, or 0. The target is a
    share, so mean rewards above 1 do not reach it. Nor do partial rewards, if the reward defines a success."""
    if not (guessed and choose_measure(evaluations, guessed=True) == "reward"):
        return max((accuracy or 0.0 for accuracy, _ in evaluations), default=0.0)
    highest = max(reward for _, reward in evaluations if reward is not None)
    return highest if round(highest, 9) <= 1 else 0.0


def measure_of(report: RunReport) -> Measure:
    rows = valid_evaluations(report)
    return choose_measure([(row["accuracy"], row.get("reward")) for row in rows], guessed=success_guessed(report))


def estimate(row: HeldoutResult | None, measure: Measure) -> tuple[float | None, float | None]:
    """Return the value of the measure and its standard error, each None if it is not known."""
    if row is None:
        return None, None
    if measure == "reward":
        return row.get("reward"), row.get("reward_standard_error")
    return row["accuracy"], row["standard_error"]


def heldout_curve(report: RunReport, measure: Measure) -> list[tuple[int, float]]:
    """Return (step, value) of the evaluations that have the measure."""
    rows = valid_evaluations(report)
    return [(row["step"], value) for row in rows if (value := estimate(row, measure)[0]) is not None]


def paired_change(before: Mapping[str, float], after: Mapping[str, float]) -> HeldoutChange | None:
    """Return the change of the scores by prompt; None with fewer than two common prompts.

    The variance counts two further prompts with the largest change, one each way, as Bonett and Price (2012) do for
    paired proportions. Otherwise a few prompts that happen to change alike would give an interval without width.
    """
    changes = [after[prompt] - score for prompt, score in before.items() if prompt in after]
    if (n := len(changes)) < 2:
        return None
    scores = {*before.values(), *after.values()}
    mean, largest = fmean(changes), 1.0 if scores <= {0, 1} else max(map(abs, changes))
    half = Z95 * math.hypot(largest, largest, *(change - mean for change in changes)) / math.sqrt(n * (n - 1))
    change: HeldoutChange = {"mean": mean, "low": mean - half, "high": mean + half}
    return _of_shares(change) if all(0 <= round(score, 9) <= 1 for score in scores) else change


def unpaired_margin(*ends: tuple[float | None, float | None], measure: Measure) -> float | None:
    """Return half the width of the interval of the change between two evaluations, each given as (value, standard
    error). Return None if they have a single prompt, whose accuracy has the error of a single sample."""
    errors = [error or 0.0 for _, error in ends]
    if measure == "reward":
        single = any(error is None for _, error in ends)
    else:
        single = all(p is None or not error or math.isclose(error**2, p * (1 - p)) for p, error in ends)
    return None if single or not any(errors) else Z95 * math.hypot(*errors)


def is_clearly_better(one: HeldoutResult, other: HeldoutResult, measure: Measure) -> bool:
    """Return whether a score exceeds another by more than their unpaired margin. That is wider than the paired one,
    which allows for the choice of the highest of several scores."""
    ends = estimate(one, measure), estimate(other, measure)
    (high, _), (low, _) = ends
    margin = unpaired_margin(*ends, measure=measure)
    return high is not None and low is not None and margin is not None and high - low > margin


def bounded(changes: Mapping[str, HeldoutChange]) -> dict[str, HeldoutChange]:
    """Return stored changes with the intervals of accuracies cut to the possible range."""
    return {name: _of_shares(change) if name.endswith("accuracy") else change for name, change in changes.items()}


def _of_shares(change: HeldoutChange) -> HeldoutChange:
    return {"mean": change["mean"], "low": max(change["low"], -1.0), "high": min(change["high"], 1.0)}


def heldout_changes(report: Mapping[str, Any]) -> dict[str, HeldoutChange]:
    """Return the changes from the first evaluation that counts to the last."""
    rows = valid_evaluations(report)
    return bounded(rows[-1].get("changes", {})) if rows else {}


class ScoreChange(NamedTuple):
    """A held-out score at two evaluations."""

    name: str
    before: float
    after: float
    interval: HeldoutChange | None
    """None with a single prompt, and for the rewards of releases that kept no standard error."""

    @property
    def rose(self) -> bool:
        return self.interval is not None and self.interval["low"] > 0

    @property
    def fell(self) -> bool:
        return self.interval is not None and self.interval["high"] < 0

    @property
    def margin_text(self) -> str:
        return change_in_words(self.interval) if self.interval else f"({self.after - self.before:+.3f})"


def score_change(
    first: EvaluationReport, last: EvaluationReport, measure: Measure, *, greedy: bool = False
) -> ScoreChange | None:
    """Return the change from the first evaluation that counts to a later one; None unless both have the score."""
    ends = [estimate(row.get("greedy") if greedy else row, measure) for row in (first, last)]
    (before, _), (after, _) = ends
    if before is None or after is None:
        return None
    changes = bounded(last.get("changes", {}))
    if greedy:
        interval = changes.get(f"greedy_{measure}")
        return ScoreChange(f"greedy held-out {measure}", before, after, interval) if interval else None
    interval = changes.get(measure)
    if not interval and (margin := unpaired_margin(*ends, measure=measure)):
        interval = unpaired_change(before, after, margin)
        if measure == "accuracy" and 0 <= before <= 1 and 0 <= after <= 1:
            interval = _of_shares(interval)
    return ScoreChange(f"held-out {measure}", before, after, interval)


def change_in_words(change: HeldoutChange) -> str:
    return "({mean:+.3f}; 95 % interval {low:+.3f} to {high:+.3f})".format_map(change)
