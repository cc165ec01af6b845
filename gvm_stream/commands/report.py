"""Command-line options of `gvm-stream report RUN`. Heavy imports happen inside the command."""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

from gvm_stream.display.report.file import REPORT, load_report, report_file
from gvm_stream.errors import ConfigError, plain
from gvm_stream.files import write_atomically


def add_command(parser: argparse.ArgumentParser) -> None:
    """Set up `parser` as the parser of `gvm-stream report`."""
    parser.add_argument("run", type=Path, metavar="RUN", help="directory of a run that has ended, or its report.json")
    parser.add_argument("--out", type=Path, metavar="FILE", help="where to write (default: RUN/report.html)")
    parser.set_defaults(command=_report)


def _report(options: argparse.Namespace, overrides: list[str]) -> int:
    if overrides:
        raise ConfigError(f"{overrides[0]} has no meaning here: the run is over")
    report, path = load_report(options.run), report_file(options.run)
    from gvm_stream.display.report.page import render

    out: Path = options.out or path.with_name(f"{path.name.removesuffix('.json')}.html")
    name = path.parent.resolve().name if path.name == REPORT else path.stem
    write_atomically(out, render(report, name, path.parent).encode())
    sys.stdout.write(plain(str(out)) + "\n")
    return 0
