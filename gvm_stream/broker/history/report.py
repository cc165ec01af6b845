"""Builds `report.json` from the history of a run."""

from __future__ import annotations

import os
import platform
from collections.abc import Sequence
from importlib.metadata import PackageNotFoundError, version
from typing import Any, Literal

import msgspec
import zmq

from gvm_stream.broker.history.record import Record
from gvm_stream.dependencies.own_version import own_version
from gvm_stream.stream.protocol.messages import StepStats
from gvm_stream.stream.report.schema import AllocationReport, CostsReport, RunReport
from gvm_stream.tasks.data.prompt_store import LeftOut


def build_report(
    record: Record,
    *,
    outcome: Literal["finished", "interrupted", "failed"],
    reason: str,
    steps: int,
    seconds: float,
    tokens: dict[str, int],
    rollouts: dict[str, int],
    engine_tokens_unaccounted: int,
    attempts: dict[str, int],
    conserved: bool,
    final_version: int,
    allocation: AllocationReport,
    producer_shares: dict[str, float | None],
    quarantined: list[str],
    flaky: list[dict[str, Any]],
    faults: dict[str, int],
    environment: dict[str, Any],
    config: dict[str, Any],
    epochs: float = 0.0,
    left_out: Sequence[LeftOut] = (),
    heldout_sampled: bool = True,
    costs: CostsReport | None = None,
    reward_code: str = "",
) -> RunReport:
    """Return the content of report.json. Accuracies are shares of successes on held-out prompts."""
    before, after = record.accuracy_at(0), record.accuracy_at(steps)
    wait = sum(row.stats.wait_seconds for row in record.steps)
    trained = [row.stats for row in record.steps if row.trained]
    return {
        "outcome": outcome,
        "reason": reason,
        "heldout_before": before.accuracy if before else None,
        "heldout_after": after.accuracy if after else None,
        "heldout_greedy": [row.greedy.accuracy if row and row.greedy else None for row in (before, after)],
        "heldout_reward": [row.reward if row else None for row in (before, after)],
        "heldout_reward_standard_error": [row.reward_standard_error if row else None for row in (before, after)],
        "success_guessed": record.success_guessed,
        "heldout_standard_error": [row.standard_error if row else None for row in (before, after)],
        "heldout_samples": [[row.samples, row.planned] if row else None for row in (before, after)],
        "heldout_pass_at_k": [row.pass_at_k if row else None for row in (before, after)],
        "reward_code": reward_code,
        "reward_since": record.reward_since,
        "heldout_scored_at": list(record.scored_at) if record.scored_at else None,
        "heldout_sampled": heldout_sampled,
        "left_out": list(left_out),
        "steps": len(record.steps),
        "steps_planned": steps,
        "epochs": epochs,
        "policy_versions": len({row.version for row in record.steps if row.trained}),
        "final_version": final_version,
        "rollouts": sum(rollouts.values()),
        "rollouts_by_fate": rollouts,
        "tokens": tokens,
        "engine_tokens_unaccounted": engine_tokens_unaccounted,
        "attempts": attempts,
        "ledger_conserved": conserved,
        "faults": faults,
        "resumes": record.resumes,
        "allocation": allocation,
        "costs": costs,
        "producer_shares": producer_shares,
        "quarantined_prompts": quarantined,
        "flaky_prompts": flaky,
        "without_verdict": record.without_verdict,
        "reward_errors": record.reward_errors,
        "diagnosis": record.diagnosis,
        "diagnosis_kind": record.diagnosis_kind,
        "judge": {"calls": record.judge_calls, "tokens": record.judge_tokens},
        "seconds": round(seconds, 3),
        "tokens_per_second": round(tokens["generated"] / seconds, 1) if seconds > 0 else None,
        "mean_lag": _mean([stats.mean_lag for stats in trained]),
        "max_lag": max((stats.max_lag for stats in trained), default=None),
        "zero_signal_share": _share([row.stats for row in record.steps]),
        "learner_wait_share": round(wait / seconds, 4) if seconds > 0 else None,
        "history": {
            "evaluations": [msgspec.to_builtins(row) for row in record.evaluations],
            "steps": [msgspec.to_builtins(row) for row in record.steps],
        },
        "environment": environment,
        "config": config,
    }


def _mean(values: list[float]) -> float | None:
    return round(sum(values) / len(values), 4) if values else None


def _share(stats: list[StepStats]) -> float | None:
    groups = sum(s.groups for s in stats)
    return round(sum(s.zero_signal_groups for s in stats) / groups, 4) if groups else None


PACKAGES = ("gvm-stream", "torch", "transformers", "vllm", "tokenizers", "numpy", "msgspec", "pyzmq", "trio")


def environment() -> dict[str, Any]:
    """Return the versions of Python, of the installed packages among `PACKAGES`, and of the system."""
    return {
        "python": platform.python_version(),
        "packages": {name: found for name in PACKAGES if (found := _version(name))} | {"libzmq": zmq.zmq_version()},
        "system": platform.platform(),
        "processors": os.cpu_count(),
    }


def _version(package: str) -> str:
    try:
        return own_version() if package == "gvm-stream" else version(package)
    except PackageNotFoundError:
        return ""
