"""Progress, summary and report of an allocator that is started on its own."""

from __future__ import annotations

import logging
from pathlib import Path

from gvm_stream.common.files import write_atomically
from gvm_stream.errors import GvmStreamError
from gvm_stream.runner.display import allocation, terminal
from gvm_stream.runner.display.report.file import load_report
from gvm_stream.runner.display.summary import summary
from gvm_stream.stream.protocol.messages import Status

log = logging.getLogger(__name__)

LOG_PREFIX = 28
"""Number of columns that the time, the level and the process take in a line of the log."""


class AllocatorLog:
    def __init__(self, log_format: str = "human") -> None:
        self._log_format = log_format
        self._rates = terminal.Rates()
        self._lines = terminal.ProgressLines(terminal.LINE_WIDTH - LOG_PREFIX)
        self._told, self._timed = {""}, False

    def show(self, status: Status) -> None:
        self._rates.see(status)
        for note in {status.reward_note, allocation.advice(status.variance)} - self._told:
            self._told.add(note)
            log.info("%s", note)
        if not self._timed and (measured := terminal.measured_pace(status)):
            self._timed = True
            log.info("%s", measured)
        if line := self._lines.next(status, self._rates):
            log.info("%s", line.strip())

    def ended(self, folder: Path) -> None:
        page, report = folder / "report.html", None
        try:
            report = load_report(folder)
            from gvm_stream.runner.display.report.page import render  # matplotlib is slow, and checks its variables

            write_atomically(page, render(report, folder.name, folder).encode())
        except (OSError, ValueError, GvmStreamError) as error:
            log.warning("%s cannot be written: %s", page, error)
        if report and self._log_format == "json":
            log.info("%s", "\n".join(summary(report, folder)))
        elif report:
            console = terminal.PlainConsole(soft_wrap=True)
            console.print("", *summary(report, folder, console.text_width), sep="\n")
