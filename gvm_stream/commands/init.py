"""`gvm-stream init`: write a configuration for the user's model and data. Heavy imports happen inside the functions."""

from __future__ import annotations

import argparse
import os
import sys
from pathlib import Path

from gvm_stream.errors import ConfigError

DESCRIPTION = """Look at a model, at data and at this machine, and write a configuration for them. Every value has its
reason beside it. Values that you give as --section.key=value are taken as they are."""


def add_command(parser: argparse.ArgumentParser) -> None:
    """Set up `parser` as the parser of `gvm-stream init`."""
    parser.description = DESCRIPTION
    parser.add_argument("--model", required=True, metavar="NAME", help="checkpoint folder or hub name of the model")
    parser.add_argument("--data", required=True, metavar="FILE", help="file of prompts and answers, or hub dataset")
    parser.add_argument("--out", type=Path, default=Path("run.toml"), metavar="FILE", help="default: run.toml")
    parser.set_defaults(command=_init)


def _init(options: argparse.Namespace, overrides: list[str]) -> int:
    out: Path = options.out
    if os.path.exists(out):
        raise ConfigError(f"{out} exists and is not overwritten; give another name with --out")
    from gvm_stream.models.hub import check_hub_for

    check_hub_for(options.model, options.data)
    from gvm_stream.config.overrides import Overrides
    from gvm_stream.runner.setup.decisions import decide
    from gvm_stream.verify.reward.guess_notice import guess_notice

    draft = decide(options.model, options.data, Overrides.of(overrides), out=out)
    if notice := guess_notice(draft.config().verifier):
        draft.notes.append(f"Note: {notice}.")
    text = draft.text()
    try:
        out.parent.mkdir(parents=True, exist_ok=True)
        with out.open("x", encoding="utf-8") as file:
            file.write(text)
    except OSError as error:
        raise ConfigError(f"--out {out} cannot be written: {error.strerror}") from error
    sys.stdout.write(f"{text}\n{out} is written. Next: gvm-stream doctor {out}, then gvm-stream run {out}\n")
    return 0
