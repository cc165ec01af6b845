"""The summary at the end of a run: whether the model improved, what allocation did, and where the model is. All other
figures are in the report."""

from __future__ import annotations

import os
import textwrap
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from gvm_stream.broker.history.verdict import verdict_of
from gvm_stream.broker.stopping.budgets import ALL_DONE
from gvm_stream.common.files import checkpoint_folders
from gvm_stream.config.dotted_keys import dotted
from gvm_stream.config.recommended import departure
from gvm_stream.errors import plain
from gvm_stream.learner.checkpoints.best_model import best_state
from gvm_stream.runner.display import allocation, sources, terminal
from gvm_stream.runner.display.causes import causes
from gvm_stream.runner.display.time_parts import time_parts
from gvm_stream.stream.report.heldout_scores import (
    change_in_words,
    estimate,
    heldout_changes,
    is_clearly_better,
    measure_of,
    valid_evaluations,
)
from gvm_stream.stream.report.schema import EvaluationReport, RunReport
from gvm_stream.stream.report.trace import TRACE

Rows = Iterator[tuple[str, str]]
LABEL_WIDTH = 19


def summary(report: RunReport, folder: Path, width: int = terminal.LINE_WIDTH, resume: str = "") -> list[str]:
    """Return the lines of the summary. `resume` says how to continue an unfinished run. Paths are never wrapped."""

    def wrapped(text: str, first: str = "") -> list[str]:
        indent = " " * len(first)
        return textwrap.wrap(
            plain(text), width, initial_indent=first, subsequent_indent=indent, break_long_words=False,
            break_on_hyphens=False,
        )  # fmt: skip

    def padded(label: str) -> str:
        return f"{plain(label)}  ".ljust(LABEL_WIDTH)

    verdict = verdict_of(report)
    rows = [
        *_heldout(report),
        *((cause.label, cause.text) for cause in causes(report, verdict)),
        *_remarks(report),
        *allocation.summary_rows(report),
        *sources.summary_rows(report),
        *_training(report),
    ]
    lines = wrapped(verdict.text)
    for label, text in rows:
        lines += wrapped(text, padded(label))
    return lines + [padded(label) + plain(text) for label, text in _files(report, folder, resume)]


def _heldout(report: RunReport) -> Rows:
    """Yield the scores of the first and the last evaluation that count."""
    evaluations, measure, changes = valid_evaluations(report), measure_of(report), heldout_changes(report)
    if not evaluations:
        return
    ends = _first_and_last(evaluations)
    times = [{report["steps"]: "after", 0: "before"}.get(row["step"], f"at batch {row['step']}") for row in ends]

    def scores(values: Iterator[float | None]) -> str:
        return ", ".join(f"{terminal.share(value)} {time}" for value, time in zip(values, times, strict=True))

    def change(name: str) -> str:
        return f" {change_in_words(changes[name])}" if name in changes else ""

    whole = scores(estimate(row, measure)[0] for row in ends)
    if any(row.get("greedy") for row in ends):
        whole += f", when sampled{change(measure)}"
    yield f"held-out {measure}", whole
    for name in ends[-1].get("sets", {}):
        yield f"  {name}", scores(estimate(row.get("sets", {}).get(name), measure)[0] for row in ends)
    if measure == "accuracy":
        k = max(ends[-1].get("pass_at_k") or ["1"], key=int)
        if k != "1":
            yield f"held-out pass@{k}", scores(row.get("pass_at_k", {}).get(k) for row in ends)
        if any(row.get("reward") not in (None, row["accuracy"]) for row in ends):
            yield "mean reward", scores(row.get("reward") for row in ends) + change("reward")


def _first_and_last(evaluations: list[EvaluationReport]) -> list[EvaluationReport]:
    return [evaluations[0], evaluations[-1]] if len(evaluations) > 1 else evaluations


def _remarks(report: RunReport) -> Rows:
    """Yield what the run has done otherwise than a user may expect."""
    if method := departure(dotted(report["config"])):
        yield "method", method
    if rows := report.get("set_aside"):
        yield "set aside", f"{terminal.counted(rows, 'row')} that could never be scored; see gvm-stream prompts"
    if fitted := report.get("heldout_fitted"):
        yield "evaluations", f"{fitted} prompts of each held-out set, since more did not fit into run.max_seconds"
    valid = valid_evaluations(report)
    if void := [row for row in report["history"]["evaluations"] if row not in valid]:
        yield "not counted", "; ".join(map(_why_not_counted, _first_and_last(void))) + f" ({len(void)} in all)"
    yield from (("data", one["text"]) for one in report.get("left_out", ()) if one["reason"] != "not_evaluated")


def _why_not_counted(row: EvaluationReport) -> str:
    scored = f"{row['samples']} of {row.get('planned', 0)} samples scored"
    why = "by an earlier reward or other settings" if row.get("superseded") else scored
    return f"the evaluation after {row['step']} batches, {why}"


def _training(report: RunReport) -> Rows:
    steps = report["history"]["steps"]
    tokens = report["tokens"]["generated"] - report["tokens"].get("evaluation", 0)
    text = f"{report['steps']:,} batches"
    if skipped := sum(not row["trained"] for row in steps):
        text += f" ({skipped:,} without an update)"
    text += f" and {tokens:,} generated tokens in {terminal.duration(report['seconds'])}"
    peak = max((row["stats"].get("lr", 0.0) for row in steps), default=0.0)
    if peak and report["config"].get("learner", {}).get("lr") == "auto":
        text += f"; measured learning rate {peak:.2g} at its peak"
    yield "training", text
    if parts := time_parts(report):
        yield "time", ", ".join(f"{part} {share:.0%}" for part, _, share in parts)
    if (judge := report.get("judge")) and judge["calls"]:
        yield "judge", f"{judge['calls']:,} calls, {judge['tokens']:,} tokens"
    outcome, reason = report["outcome"], report["reason"]
    if reason != ALL_DONE:
        yield "ended", reason if outcome in ("finished", reason) else f"{outcome}: {reason}"


def _files(report: RunReport, folder: Path, resume: str) -> Rows:
    with suppress(OSError):  # a separate learner may keep its folder to itself
        if checkpoints := checkpoint_folders(folder / "checkpoints"):
            yield "model", str(checkpoints[-1][1])
        elif report["outcome"] == "finished":
            yield "model", "in checkpoints/ of the learner's run.dir"
        yield from _best_model(report, folder / "checkpoints" / "best")
    page = folder / "report.html"
    yield "report", str(page) if os.path.exists(page) else f"gvm-stream report {folder}"
    if report["config"].get("metrics", {}).get("timeline") and os.path.exists(folder / TRACE):
        yield "timeline", str(folder / TRACE)
    if resume and report["outcome"] != "finished":
        yield "continue with", resume


def _best_model(report: RunReport, best: Path) -> Rows:
    """Yield the kept model if it is clearly better than both the first and the last."""
    rows, measure, kept = valid_evaluations(report), measure_of(report), best_state(best)
    for row in rows[1:-1]:
        is_kept = kept and row["step"] == kept.step
        if is_kept and is_clearly_better(row, rows[0], measure) and is_clearly_better(row, rows[-1], measure):
            score, last = (terminal.share(estimate(one, measure)[0]) for one in (row, rows[-1]))
            yield "best model", f"{best} ({score}, where the last evaluation has {last})"
