"""The allocator's address and the run's outcome, read from a run directory."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec
from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from gvm_stream.config import UNLIMITED_STEPS
from gvm_stream.display import terminal
from gvm_stream.display.learning_rate import rate_warning
from gvm_stream.display.report.file import REPORT, SETTINGS, load_report
from gvm_stream.errors import DataError, plain
from gvm_stream.heldout_scores import heldout_curve, measure_of


class RunResult(msgspec.Struct, frozen=True, kw_only=True):
    """A run that has ended. Its fields have the names that they have in a `Status`."""

    run: str
    phase: str
    """The outcome: finished, interrupted or failed."""
    reason: str
    step: int
    steps: int
    seconds: float
    rollouts: int
    tokens: dict[str, int]
    accuracy: list[tuple[int, float]]
    reward: list[tuple[int, float]] = []
    harm: str = ""
    lr_warning: str = ""
    diagnosis: str = ""


def settings_file(folder: Path) -> Path:
    """Return the configuration with which the run was started last. A resumed run may have another address."""
    return max((folder / name for name in SETTINGS), key=_written)


def has_ended(folder: Path) -> bool:
    """Return whether the run has a report, and has not been restarted since."""
    return _written(folder / REPORT) >= max(0, _written(settings_file(folder)))


def _written(path: Path) -> int:
    with suppress(OSError):
        return os.stat(path).st_mtime_ns
    return -1


def result_of(folder: Path) -> RunResult:
    """Return how a run has ended. Raise DataError or ConfigError if its report cannot be used."""
    report = load_report(folder)
    given: dict[str, Any] = {
        **report,
        "run": plain(folder.resolve().name),
        "phase": report["outcome"],
        "step": report.get("steps"),
        "steps": report.get("steps_planned"),
    }
    try:
        given["accuracy"] = heldout_curve(report, "accuracy")
        given["reward"] = heldout_curve(report, "reward") if measure_of(report) == "reward" else []
        given["lr_warning"] = rate_warning(report)
        return msgspec.convert(given, RunResult)
    except (msgspec.ValidationError, KeyError, TypeError) as error:
        raise DataError(f"{folder / REPORT} is damaged or of another version of gvm-stream: {error}") from error


def picture(result: RunResult, folder: Path) -> RenderableType:
    table = Table.grid(padding=(0, 2))
    table.add_column(style="dim", no_wrap=True)
    table.add_column(overflow="fold")
    table.add_row("reason", result.reason)
    table.add_row(
        "batches",
        f"{result.step:,}" + f" of {result.steps:,}" * (result.phase != "finished" and result.steps != UNLIMITED_STEPS),
    )
    table.add_row("time", terminal.duration(result.seconds))
    table.add_row("held-out", terminal.evaluated(result.accuracy, result.reward) if result.accuracy else "not measured")
    if warning := result.harm or result.lr_warning:
        table.add_row("warning", Text(plain(warning), "bold red"))
    if result.diagnosis:
        table.add_row("likely wrong", result.diagnosis)
    table.add_row("rollouts", f"{result.rollouts:,}")
    table.add_row("tokens", f"{terminal.count(result.tokens.get('generated', 0))} generated")
    table.add_row("more", f"gvm-stream report {folder}")
    if result.phase != "finished":
        table.add_row("continue", f"gvm-stream run --resume {folder}")
    return Group(Text(plain(f"run {result.run} has ended: {result.phase}"), "bold"), table)
