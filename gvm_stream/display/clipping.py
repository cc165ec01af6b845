"""What the summary says about gradient clipping."""

from __future__ import annotations

from gvm_stream.wire.report import RunReport

MUCH = 0.25
"""Share of all gradient norms from which clipping is worth a line."""


def clipping_warning(report: RunReport) -> str:
    """Return a sentence if the automatic limit has clipped much. A given limit often clips every update, on purpose."""
    if report["config"].get("learner", {}).get("max_grad_norm") != "auto":
        return ""
    batches = [row["stats"] for row in report["history"]["steps"] if row["trained"]]
    total = sum(stats["grad_norm"] or 0.0 for stats in batches)
    clipped = sum((stats["grad_norm"] or 0.0) * stats.get("clipped_share", 0.0) for stats in batches)
    if clipped <= MUCH * total:
        return ""
    return (
        f"{clipped / total:.0%} of the gradients' norms was clipped as outliers; if rare, large rewards are meant to "
        "count in full, set learner.max_grad_norm = 1e30"
    )
