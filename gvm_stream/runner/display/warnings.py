"""What has gone wrong in a run, whatever its score. `causes.py` lists these warnings after the causes."""

from __future__ import annotations

from collections.abc import Iterator

from gvm_stream.broker.history.entropy import ADVICE, MEANING, entropy_trend
from gvm_stream.broker.history.verdict import RunVerdict
from gvm_stream.runner.display.terminal import without_verdict
from gvm_stream.stream.report.schema import RunReport

MUCH = 0.25
"""Share of all gradient norms from which clipping is worth a line."""
MIN_ESS = 0.5
"""Smallest acceptable effective sample size, as a share of the rollouts. Below it, half of the rollouts are wasted
because they are off-policy."""


def error_warnings(report: RunReport) -> Iterator[tuple[str, str]]:
    """Yield labels and texts about the responses that could not be judged as usual."""
    if missing := without_verdict(report.get("without_verdict", {})):
        yield "no verdict", missing
    if errors := without_verdict(report.get("reward_errors", {})):
        yield "reward errors", f"counted as failures: {errors}"


def other_warnings(report: RunReport, verdict: RunVerdict) -> Iterator[tuple[str, str]]:
    """Yield labels and texts about training and the account, the gravest first."""
    entropy = entropy_trend(row["stats"].get("entropy") for row in report["history"]["steps"])
    if entropy and entropy.collapsed and not verdict.has_fallen:
        yield "entropy collapsed", f"from {entropy.first:.2g} to {entropy.last:.2g} nats per token. {MEANING} {ADVICE}"
    sizes = [row["stats"]["effective_sample_size"] for row in report["history"]["steps"] if row["trained"]]
    lowest = min((size for size in sizes if size is not None), default=1.0)
    if lowest < MIN_ESS:
        yield "off-policy", f"the effective sample size fell to {lowest:.2f}; lower allocation.max_lag or learner.lr"
    if warning := clipping_warning(report):
        yield "clipping", warning
    if lost := report.get("faults", {}).get("lost_batches"):
        yield "warning", f"{lost} batches before a restart were lost with a part of the spool, and were sampled anew"
    unreported = report["engine_tokens_unaccounted"]
    if unreported or not report["ledger_conserved"]:
        yield "warning", f"the account does not add up ({unreported} tokens of the engines are missing)"


def rate_warning(report: RunReport) -> str:
    """Return the learner's warning about the rate of the last batch; empty if there is none."""
    steps = report["history"]["steps"]
    return steps[-1]["stats"].get("lr_warning", "") if steps else ""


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
