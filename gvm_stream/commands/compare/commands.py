"""Command-line options of `gvm-stream compare`. Heavy imports happen inside the command."""

from __future__ import annotations

import argparse
import math
import sys
from collections.abc import Sequence
from contextlib import redirect_stdout
from pathlib import Path

from gvm_stream.common.files import write_atomically
from gvm_stream.errors import ConfigError, plain

SEEDS, MAX_SEEDS = 5, 100
PAGE = "comparison.html"


def add_command(parser: argparse.ArgumentParser) -> None:
    """Set up `parser` as the parser of `gvm-stream compare`."""
    parser.add_argument(
        "runs",
        nargs="+",
        type=Path,
        metavar="FILE|RUN",
        help="a configuration in TOML, to run with and without allocation; or the folder that this has made; or "
        "directories of runs, or their report.json, of which those that differ only in the seed are one arm, and the "
        "first arm is the baseline",
    )
    parser.add_argument("--seeds", type=int, metavar="N", help=f"number of seeds for a FILE (default: {SEEDS})")
    target = parser.add_mutually_exclusive_group()
    target.add_argument(
        "--accuracy",
        type=float,
        metavar="SHARE",
        help="held-out accuracy whose cost is compared (default: near the highest that all runs reach)",
    )
    target.add_argument("--reward", type=float, metavar="MEAN", help="held-out reward whose cost is compared instead")
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    parser.add_argument(
        "--html",
        type=Path,
        metavar="PAGE",
        help=f"write a page with the curves (for a FILE, by default {PAGE} beside its runs)",
    )
    parser.set_defaults(command=_compare)


def _compare(options: argparse.Namespace, overrides: list[str]) -> int:
    if options.accuracy is not None and not 0 < options.accuracy <= 1:
        raise ConfigError(f"--accuracy {options.accuracy:g} on the command line: expected a share above 0, up to 1")
    if options.reward is not None and not math.isfinite(options.reward):
        raise ConfigError(f"--reward {options.reward:g} on the command line: expected a finite number")
    if [path.suffix for path in options.runs] == [".toml"]:
        return _run_and_compare(options, overrides)
    if overrides or options.seeds is not None:
        given = overrides[0] if overrides else f"--seeds {options.seeds}"
        raise ConfigError(f"{given} has no meaning for runs that are over; expected one configuration file with it")
    _report(options.runs, options.html, options)
    return 0


def _run_and_compare(options: argparse.Namespace, overrides: list[str]) -> int:
    seeds = SEEDS if options.seeds is None else options.seeds
    if not 1 <= seeds <= MAX_SEEDS:
        raise ConfigError(f"--seeds {seeds} on the command line: expected 1 to {MAX_SEEDS}")
    from gvm_stream.commands.compare.experiment import carry_out, plan
    from gvm_stream.common.processes.logs import show_warnings

    show_warnings()
    experiment = plan(options.runs[0], overrides, seeds)
    with redirect_stdout(sys.stderr if options.json else sys.stdout):
        if status := carry_out(experiment):
            return status
    _report(experiment.directories, options.html or experiment.folder / PAGE, options)
    return 0


def _report(paths: Sequence[Path], page: Path | None, options: argparse.Namespace) -> None:
    import msgspec

    from gvm_stream.commands.compare.comparison import compare
    from gvm_stream.commands.compare.conclusions import conclusions
    from gvm_stream.commands.compare.runs import read_runs

    runs, left_out = read_runs(paths)
    comparison = compare(runs, options.accuracy, left_out, options.reward)
    if page:
        from gvm_stream.commands.compare.page import render

        write_atomically(page, render(comparison).encode())
    if options.json:
        verdicts = [
            {"question": one.question, "answer": one.answer, "text": one.text} for one in conclusions(comparison)
        ]
        content = {"verdicts": verdicts, **msgspec.to_builtins(comparison)}
        sys.stdout.write(plain(msgspec.json.encode(content).decode()) + "\n")
        return
    from gvm_stream.commands.compare.view import show

    show(comparison)
    if page:
        sys.stdout.write(plain(f"written: {page}") + "\n")
