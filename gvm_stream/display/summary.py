"""The summary at the end of a run: whether the model improved, what allocation did, and where the model is. All other
figures are in the report."""

from __future__ import annotations

import textwrap
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from gvm_stream.broker.budgets import ALL_DONE
from gvm_stream.config.dotted_keys import dotted
from gvm_stream.config.recommended import departure
from gvm_stream.display import allocation, terminal
from gvm_stream.display.clipping import clipping_warning
from gvm_stream.display.learning_rate import measured_rate, rate_warning
from gvm_stream.display.report.conclusions import collapsed, learned
from gvm_stream.display.report.sharpening import deciding_changes
from gvm_stream.errors import plain
from gvm_stream.files import checkpoint_folders
from gvm_stream.heldout_scores import estimate, heldout_changes, is_clearly_better, measure_of, valid_evaluations
from gvm_stream.learner.best import best_state
from gvm_stream.wire.report import EvaluationReport, HeldoutChange, RunReport

Rows = Iterator[tuple[str, str]]
LABEL_WIDTH = 19
OPENINGS = {
    "Yes": "The model improved",
    "It got worse": "The model got worse",
    "Only when sampled": "The model improved only when sampled",
    "Only when greedy": "The model improved only with greedy decoding",
    "Only the reward rose": "Only the reward improved",
}
"""First words of the summary, by the report's answer to "Did it learn?"."""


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

    lines = wrapped(_verdict(report))
    for rows in (_heldout, _warnings, allocation.summary_rows, _training):
        lines += (line for label, text in rows(report) for line in wrapped(text, padded(label)))
    return lines + [padded(label) + plain(text) for label, text in _files(report, folder, resume)]


def _verdict(report: RunReport) -> str:
    """Return whether the model improved, with the figure that decides it."""
    if harm := report.get("harm"):
        return harm
    verdict, measure = learned(report), measure_of(report)
    changes, opening = deciding_changes(report, measure), OPENINGS.get(verdict.answer)
    greedy = f"greedy_{measure}" in changes
    change = changes.get("greedy_" * greedy + measure)
    if not change or change["low"] == change["high"]:
        return f"{opening or 'Whether the model improved is not known'}. {verdict.text} {verdict.advice}"
    first, last = (valid_evaluations(report)[end] for end in (0, -1))
    before, after = (terminal.share(estimate(r.get("greedy") if greedy else r, measure)[0]) for r in (first, last))
    return (
        f"{opening or 'The model did not measurably improve'}: {'greedy ' * greedy}held-out {measure} went from "
        f"{before}{_at(first, 0)} to {after}{_at(last, report['steps'])}{_change(change)}. {verdict.advice}"
    )


def _at(evaluation: EvaluationReport, usual_batch: int) -> str:
    return f" at batch {evaluation['step']}" * (evaluation["step"] != usual_batch)


def _change(change: HeldoutChange | None) -> str:
    return " ({mean:+.3f}; 95 % interval {low:+.3f} to {high:+.3f})".format_map(change) if change else ""


def _heldout(report: RunReport) -> Rows:
    """Yield the scores of the first and the last evaluation that count."""
    if not (evaluations := valid_evaluations(report)):
        return
    ends, measure = evaluations[:1] + evaluations[1:][-1:], measure_of(report)
    times = [{report["steps"]: "after", 0: "before"}.get(row["step"], f"at batch {row['step']}") for row in ends]

    def scores(values: Iterator[float | None]) -> str:
        return ", ".join(f"{terminal.share(value)} {time}" for value, time in zip(values, times, strict=True))

    whole, changes = scores(estimate(row, measure)[0] for row in ends), heldout_changes(report)
    sampled = f", when sampled{_change(changes.get(measure))}" * any(row.get("greedy") for row in ends)
    yield f"held-out {measure}", whole + sampled
    for name in ends[-1].get("sets", {}):
        yield f"  {name}", scores(estimate(row.get("sets", {}).get(name), measure)[0] for row in ends)
    if measure == "accuracy":
        if (k := max(ends[-1].get("pass_at_k") or ["1"], key=int)) != "1":
            yield f"held-out pass@{k}", scores(row.get("pass_at_k", {}).get(k) for row in ends)
        if any(row.get("reward") not in (None, row["accuracy"]) for row in ends):
            yield "mean reward", scores(row.get("reward") for row in ends) + _change(changes.get("reward"))


def _warnings(report: RunReport) -> Rows:
    if method := departure(dotted(report["config"])):
        yield "method", method
    if (warning := rate_warning(report)) and warning not in report.get("harm", ""):
        yield "warning", warning
    if warning := clipping_warning(report):
        yield "clipping", warning
    if (entropy := collapsed(report)).tone == "bad" and not report.get("harm"):
        yield "entropy collapsed", f"{entropy.text} {entropy.advice}"
    if problem := report.get("diagnosis"):
        yield "likely wrong", problem
    if missing := terminal.without_verdict(report.get("without_verdict", {})):
        yield "no verdict", missing
    if errors := terminal.without_verdict(report.get("reward_errors", {})):
        yield "reward errors", f"counted as failures: {errors}"
    if rows := report.get("set_aside"):
        yield "set aside", f"{rows:,} row{'s' * (rows > 1)} that could never be scored; see gvm-stream prompts"
    if fitted := report.get("heldout_fitted"):
        yield "evaluations", f"{fitted} prompts of each held-out set, since more did not fit into run.max_seconds"
    valid = valid_evaluations(report)
    if void := [row for row in report["history"]["evaluations"] if row not in valid]:
        yield "not counted", "; ".join(map(_why_not_counted, void[:1] + void[1:][-1:])) + f" ({len(void)} in all)"
    yield from (("data", one["text"]) for one in report.get("left_out", ()) if one["reason"] != "not_evaluated")
    if lost := report["faults"].get("lost_batches"):
        yield "warning", f"{lost} batches before a restart were lost with a part of the spool, and were sampled anew"


def _why_not_counted(row: EvaluationReport) -> str:
    scored = f"{row['samples']} of {row.get('planned', 0)} samples scored"
    why = "by an earlier reward or other settings" if row.get("superseded") else scored
    return f"the evaluation after {row['step']} batches, {why}"


def _training(report: RunReport) -> Rows:
    tokens = report["tokens"]["generated"] - report["tokens"].get("evaluation", 0)
    skipped = sum(not row["trained"] for row in report["history"]["steps"])
    batches = f"{report['steps']:,} batches" + f" ({skipped:,} without an update)" * bool(skipped)
    text = f"{batches} and {tokens:,} generated tokens in {terminal.duration(report['seconds'])}"
    rate = measured_rate(report)
    yield "training", text + f"; measured learning rate {rate:.2g} at its peak" * bool(rate)
    if (judge := report.get("judge")) and judge["calls"]:
        yield "judge", f"{judge['calls']:,} calls, {judge['tokens']:,} tokens"
    if report["reason"] != ALL_DONE:
        yield "ended", ": ".join(dict.fromkeys([report["outcome"], report["reason"]])).removeprefix("finished: ")


def _files(report: RunReport, folder: Path, resume: str) -> Rows:
    with suppress(OSError):  # a separate learner may keep its folder to itself
        checkpoints, best = checkpoint_folders(folder / "checkpoints"), folder / "checkpoints" / "best"
        if checkpoints:
            yield "model", str(checkpoints[-1][1])
        elif report["outcome"] == "finished":
            yield "model", "in checkpoints/ of the learner's run.dir"
        rows, measure, kept = valid_evaluations(report), measure_of(report), best_state(best)
        for row in (row for row in rows[1:-1] if kept and row["step"] == kept.step):
            if all(is_clearly_better(row, other, measure) for other in (rows[0], rows[-1])):
                score, last = (terminal.share(estimate(one, measure)[0]) for one in (row, rows[-1]))
                yield "best model", f"{best} ({score}, where the last evaluation has {last})"
    yield "report", str(folder / "report.html")
    if resume and report["outcome"] != "finished":
        yield "continue with", resume
