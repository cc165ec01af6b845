"""Command-line options of `gvm-stream compare RUN...`. Heavy imports happen inside the command."""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

from gvm_stream.commands.report.commands import load_report
from gvm_stream.errors import plain


def add_command(parser: argparse.ArgumentParser) -> None:
    """Set up `parser` as the parser of `gvm-stream compare`."""
    parser.add_argument("runs", nargs="+", type=Path, metavar="RUN", help="directory of a run, or its report.json")
    parser.set_defaults(command=_compare)


def _compare(options: argparse.Namespace, overrides: list[str]) -> int:
    for run in options.runs:
        sys.stdout.write(plain(f"{run}: {load_report(run).get('heldout_after')}") + "\n")
    return 0
