"""Detects a held-out score that has fallen beyond its interval, and words it with its likely cause."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import fmean
from typing import TYPE_CHECKING

from gvm_stream.broker.history.entropy import entropy_trend
from gvm_stream.diagnosis import REWARD_FAILED, is_still
from gvm_stream.heldout_scores import Measure, change_in_words

if TYPE_CHECKING:
    from gvm_stream.broker.history.record import Record
    from gvm_stream.broker.history.rows import EvalRow
    from gvm_stream.wire.messages import StepStats

WINDOW = 5
"""Number of batches at the start and at the end that are compared."""
MORE_TRUNCATED = 0.1
"""Rise of the share of truncated responses that may explain a fall."""
FIRST_IS_BEST = "the one that the run began with (model.path), and not checkpoints/best"


def harm(record: Record, *, judged_in_groups: bool = False) -> str:
    """Return sentences on the newest evaluation if it is worse than the first, and an empty string otherwise. Greedy
    responses are all the same, so they do not count where responses are judged in groups."""
    rows, measure = record.valid, record.measure
    if len(rows) < 2:
        return ""
    first, last = rows[0], rows[-1]
    sampled = last.changes.get(measure)
    greedy = None if judged_in_groups else last.changes.get(f"greedy_{measure}")
    by_greedy = greedy is not None and (greedy["high"] < 0 or greedy["low"] > 0)
    change = greedy if by_greedy else sampled
    if not change or change["high"] >= 0:
        return ""

    def score(row: EvalRow) -> float:
        return ((row.greedy if by_greedy else None) or row).score(measure)

    fall = (
        f"{'greedy ' * by_greedy}held-out {measure} fell from {score(first):.3f} to {score(last):.3f} by batch "
        f"{last.step}, a change of {change_in_words(change)}"
    )
    batches = [row.stats for row in record.steps[first.step : last.step]]
    if doubt := reward_doubt(batches, record.diagnosis):
        return f"The {fall}. {doubt}"

    evaluated = record.best()
    best = record.accuracy_at(evaluated.best) if evaluated and evaluated.best else None
    if best and best is not last and (rise := best.changes.get(measure)) and rise["low"] > 0:
        where = f"checkpoints/best in the run directory, from batch {best.step}, with {best.score(measure):.3f}"
    elif first.step:
        where = f"that of batch {first.step}, if you have kept its checkpoint"
    else:
        where = FIRST_IS_BEST
    return (
        f"The model got worse: its {fall}. Likely cause: {_cause(batches, last, measure)}. The best model is {where}."
    )


def reward_doubt(batches: Sequence[StepStats], diagnosis: str) -> str:
    """Return why a change of the held-out score over these batches may not be one of the model, or an empty string."""
    if REWARD_FAILED in diagnosis:
        return "The reward may have stopped working, so this says nothing about the model."
    if is_still(batches):
        return "The policy has hardly moved, so this is chance or a change of the reward; `gvm-stream rollouts` tells."
    return ""


def _cause(batches: Sequence[StepStats], last: EvalRow, measure: Measure) -> str:
    if warning := next((stats.lr_warning for stats in reversed(batches) if stats.lr_warning), ""):
        return warning
    if measure == "accuracy" and (reward := last.changes.get("reward")) and reward["low"] > 0:
        return "the reward rose meanwhile, so it pays for responses that fail; `gvm-stream rollouts` shows them"
    truncated = [stats.cut_share for stats in batches]
    if truncated and fmean(truncated[-WINDOW:]) > fmean(truncated[:WINDOW]) + MORE_TRUNCATED:
        return "more and more responses are truncated; raise sampling.max_tokens if their text is sound"
    peak = max((stats.lr for stats in batches), default=0.0)
    lower = f"learner.lr = {peak / 3:.1g}" if peak else "a lower learner.lr"
    if (entropy := entropy_trend(stats.entropy for stats in batches)) and entropy.collapsed:
        return f"the policy's entropy has collapsed; try {lower}, or learner.entropy_bonus"
    return (
        "the updates are too large for their noise, or the training rewards teach something else than the held-out "
        f"prompts ask for; try {lower}, and read some responses with `gvm-stream rollouts`"
    )
