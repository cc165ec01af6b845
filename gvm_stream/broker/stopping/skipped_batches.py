"""Distinguishes a failed run from one with nothing left to learn, after many batches without a gradient."""

from __future__ import annotations

from gvm_stream.broker.history.record import Record
from gvm_stream.stream.report.diagnosis import has_fallen

LEARNED = "nothing is left to learn: no group of the last {} batches gave a gradient"


def skipped_problem(record: Record, skipped: int, missing: str) -> str:
    """Return why the last `skipped` batches had no gradient, or an empty string if the model has learned what it can.
    `missing` says why most of their rollouts have no verdict, if that is so."""
    if missing:
        return f"{skipped} batches in a row gave no usable gradient; {missing}"
    rows = record.steps[record.reward_since :]
    stats = [row.stats for row in rows]
    last = [one for one in stats[-skipped:] if one.groups]
    succeeds = any(one.unsolved_groups < one.groups for one in last)
    improved = sum(one.reward_mean - stats[0].reward_mean for one in last) > 0
    if (
        any(row.trained for row in rows)
        and (succeeds or improved)
        and not has_fallen(stats, guessed=record.success_guessed)
    ):
        return ""
    likely = record.diagnosis or "the responses to each prompt have equal rewards"
    return (
        f"{skipped} batches in a row gave no usable gradient; {likely}; if that is intended, raise learner.max_skipped"
    )
