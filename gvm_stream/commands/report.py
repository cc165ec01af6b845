"""Command-line options of `gvm-stream report RUN`. Heavy imports happen inside the command."""

from __future__ import annotations

import argparse
import sys
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from gvm_stream.common.files import write_atomically
from gvm_stream.errors import ConfigError, StreamError, plain
from gvm_stream.runner.display.report.file import REPORT, RunNotEnded, load_report, report_file

if TYPE_CHECKING:
    from gvm_stream.stream.report.schema import RunReport


def add_command(parser: argparse.ArgumentParser) -> None:
    """Set up `parser` as the parser of `gvm-stream report`."""
    parser.add_argument("run", type=Path, metavar="RUN", help="directory of a run, or its report.json")
    parser.add_argument("--out", type=Path, metavar="FILE", help="where to write (default: RUN/report.html)")
    parser.set_defaults(command=_report)


def _report(options: argparse.Namespace, overrides: list[str]) -> int:
    if overrides:
        raise ConfigError(f"{overrides[0]} has no meaning here: the run is over")
    report, path = _newest_report(options.run), report_file(options.run)
    from gvm_stream.runner.display.report.page import render
    from gvm_stream.stream.report.trace import write_trace

    out: Path = options.out or path.with_name(f"{path.name.removesuffix('.json')}.html")
    name = path.parent.resolve().name if path.name == REPORT else path.stem
    write_atomically(out, render(report, name, path.parent).encode())
    sys.stdout.write(plain(str(out)) + "\n")
    if not options.out and (trace := write_trace(path.parent)):
        sys.stdout.write(plain(str(trace)) + "\n")
    return 0


def _newest_report(run: Path) -> RunReport:
    """Return the content of report.json, unless the run has none or has trained on since, as after a kill."""
    from gvm_stream.broker.resume.allowed_changes import SPOOL
    from gvm_stream.broker.storage.spool_report import spool_report
    from gvm_stream.broker.storage.sqlite_spool import batches_in
    from gvm_stream.stream.protocol.membership import is_open

    folder, report = report_file(run).parent, None
    try:
        written = load_report(run)
    except RunNotEnded:
        if (report := spool_report(folder)) is None:
            raise
    else:
        unchanged = (0, written.get("steps"))
        with suppress(StreamError, OSError):
            if run.is_dir() and (is_open(run) or (batches_in(run / SPOOL) or (0, 0))[0] not in unchanged):
                report = spool_report(folder)
        if report is None or report["steps"] in unchanged:
            return written
    sys.stderr.write(
        plain(f"the run in {folder} has not ended; this is its state after batch {report['steps']}") + "\n"
    )
    return report
