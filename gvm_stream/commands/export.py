"""Command-line options of `gvm-stream export`."""

from __future__ import annotations

import argparse
from pathlib import Path

from gvm_stream.config.wording import COMMAND_LINE
from gvm_stream.models.dtypes import DTYPES
from gvm_stream.runner.export import export, learner_folder


def add_command(parser: argparse.ArgumentParser) -> None:
    """Set up `parser` as the parser of `gvm-stream export`."""
    parser.add_argument("run", type=Path, metavar="DIR", help="directory of a run")
    parser.add_argument("out", type=Path, metavar="OUT", help="new folder for the model and its tokenizer")
    which = parser.add_mutually_exclusive_group()
    which.add_argument("--last", action="store_true", help="the newest checkpoint (default)")
    which.add_argument("--best", action="store_true", help="the model with the highest held-out accuracy or reward")
    form = parser.add_mutually_exclusive_group()
    form.add_argument("--adapter", action="store_true", help="the LoRA adapter alone, not merged into the weights")
    form.add_argument("--dtype", choices=DTYPES, help="type of the weights (default: that of model.path)")
    parser.set_defaults(command=_export)


def _export(options: argparse.Namespace, overrides: list[str]) -> int:
    from gvm_stream.config.file import load_config
    from gvm_stream.config.overrides import Overrides

    run = options.run.parent if options.run.is_file() else options.run
    config = load_config(options.run, Overrides({"run.dir": str(run), **Overrides.of(overrides).values}, COMMAND_LINE))
    export(
        config,
        learner_folder(run, config),
        options.out,
        best=options.best,
        adapter=options.adapter,
        dtype=options.dtype,
    )
    return 0
