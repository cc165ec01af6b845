"""What the summary and the report say about the learning rate of a run."""

from __future__ import annotations

from gvm_stream.wire.report import RunReport


def rate_warning(report: RunReport) -> str:
    """Return the learner's warning about the rate of the last batch; empty if there is none."""
    return next((row["stats"].get("lr_warning", "") for row in report["history"]["steps"][-1:]), "")


def measured_rate(report: RunReport) -> float:
    """Return the highest learning rate of a batch if the rate is measured, and 0 otherwise."""
    measured = report["config"].get("learner", {}).get("lr") == "auto"
    return max((row["stats"].get("lr", 0.0) for row in report["history"]["steps"] if measured), default=0.0)
