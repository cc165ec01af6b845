"""What the summary and the report say about the learning rate of a run."""

from __future__ import annotations

from gvm_stream.wire.report import RunReport


def rate_warning(report: RunReport) -> str:
    """Return the learner's warning about the rate of the last batch; empty if there is none."""
    return next((row["stats"].get("lr_warning", "") for row in report["history"]["steps"][-1:]), "")


def learning_rate(report: RunReport) -> str:
    """Return the peak of a measured rate, or the warning about a given one; empty if there is neither."""
    peak = max((row["stats"].get("lr", 0) for row in report["history"]["steps"]), default=0)
    if peak and report["config"].get("learner", {}).get("lr") == "auto":
        return f"measured; at most {peak:.2g}"
    return rate_warning(report)
