"""Tells from a report whether a change of the held-out score may be one of the reward, and not of the model."""

from __future__ import annotations

import msgspec

from gvm_stream.broker.history.harm import reward_doubt
from gvm_stream.heldout_scores import valid_evaluations
from gvm_stream.wire.messages import StepStats
from gvm_stream.wire.report import RunReport


def change_doubt(report: RunReport) -> str:
    """Return `reward_doubt` for the batches between the first and the last evaluation that count."""
    steps = [row["step"] for row in valid_evaluations(report)] or [0]
    rows = report["history"]["steps"][steps[0] : steps[-1]]
    try:
        batches = msgspec.convert([row["stats"] for row in rows], list[StepStats])
    except msgspec.ValidationError:  # JSON has null for a figure that was not finite
        batches = []
    return reward_doubt(batches, report.get("diagnosis") or "")
