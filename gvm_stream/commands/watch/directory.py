"""The allocator's address and the run's outcome, read from a run directory."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

import msgspec

from gvm_stream.broker.history.verdict import verdict_of
from gvm_stream.config.wording import COMMAND_LINE
from gvm_stream.errors import plain
from gvm_stream.runner.display.report.file import REPORT, SETTINGS, load_report, refusing_damage
from gvm_stream.runner.display.summary import summary
from gvm_stream.runner.display.terminal import PlainConsole
from gvm_stream.runner.display.warnings import rate_warning
from gvm_stream.stream.report.heldout_scores import heldout_curve, measure_of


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
    with refusing_damage(folder):
        renamed = {
            "run": plain(folder.resolve().name),
            "phase": report["outcome"],
            "step": report["steps"],
            "steps": report["steps_planned"],
            "accuracy": heldout_curve(report, "accuracy"),
            "reward": heldout_curve(report, "reward") if measure_of(report) == "reward" else [],
            "harm": verdict_of(report).harm,
            "lr_warning": rate_warning(report),
        }
        return msgspec.convert({**report, **renamed}, RunResult)


def show_result(folder: Path) -> None:
    """Print the summary with which a run has ended. Raise as `result_of` does."""
    report, console = load_report(folder), PlainConsole(soft_wrap=True)
    with refusing_damage(folder):
        lines = summary(report, folder, console.text_width, COMMAND_LINE.resume(folder))
    console.print(f"run {folder.resolve().name} has ended: {report['outcome']}", style="bold")
    console.print(*lines, sep="\n")
