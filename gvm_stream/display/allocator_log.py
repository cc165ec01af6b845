"""Progress and report of an allocator that is started on its own. In `gvm-stream run`, the supervisor shows them."""

from __future__ import annotations

import logging
from pathlib import Path

from gvm_stream.display import allocation, terminal
from gvm_stream.display.report.file import load_report
from gvm_stream.errors import GvmStreamError
from gvm_stream.files import write_atomically
from gvm_stream.wire.messages import Status

log = logging.getLogger(__name__)


class AllocatorLog:
    def __init__(self) -> None:
        self._rates = terminal.Rates()
        self._lines = terminal.ProgressLines()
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
        from gvm_stream.display.report.page import render  # imports jinja2, which is needed only here

        page = folder / "report.html"
        try:
            for label, text in allocation.summary_rows(report := load_report(folder)):
                log.info("%s: %s", label, text)
            write_atomically(page, render(report, folder.name, folder).encode())
        except (OSError, GvmStreamError) as error:
            log.warning("%s cannot be written: %s", page, error)
        else:
            log.info("the report is in %s", page)
