"""`gvm-stream rollouts RUN`: show some of the prompts of a run with their responses and verdicts. Heavy imports happen
inside the command."""

from __future__ import annotations

import argparse
import math
import sys
from pathlib import Path

from gvm_stream.broker.completions.text import as_text, decoded
from gvm_stream.broker.completions.text import lines as lines
from gvm_stream.errors import ConfigError, DataError, plain

SHOWN = 10


def add_command(parser: argparse.ArgumentParser) -> None:
    """Set up `parser` as the parser of `gvm-stream rollouts`."""
    parser.add_argument("run", type=Path, metavar="RUN", help="directory of a run, which may still be running")
    parser.add_argument("--worst", action="store_true", help="those with the lowest reward first, not the newest")
    parser.add_argument("--cut", action="store_true", help="only those that were truncated at max_tokens")
    parser.add_argument("--prompt", metavar="ID", help="only those of one prompt, such as train-17")
    parser.add_argument("--number", type=int, default=SHOWN, metavar="N", help=f"how many (default: {SHOWN})")
    parser.add_argument("--json", action="store_true", help="print one JSON object a line")
    parser.set_defaults(command=_rollouts)


def _rollouts(options: argparse.Namespace, overrides: list[str]) -> int:
    if options.number < 1:
        raise ConfigError(f"--number {options.number}: expected a number above 0")
    import msgspec

    from gvm_stream.broker.completions.rollout_log import read_samples
    from gvm_stream.config.file import load_config

    if not (options.run / "config.json").exists():
        raise DataError(f"{options.run} is not the directory of a run: it has no config.json")
    found = [
        (kept, sample)
        for kept in reversed(read_samples(options.run))
        for sample in kept.samples
        if (sample.truncated or not options.cut) and options.prompt in (None, sample.prompt)
    ]
    if options.worst:
        found.sort(key=lambda pair: math.inf if pair[1].reward is None else pair[1].reward)
    rollouts = decoded(options.run, load_config(options.run / "config.json", overrides), found[: options.number])
    if options.json:
        sys.stdout.writelines(plain(msgspec.json.encode(rollout._asdict()).decode()) + "\n" for rollout in rollouts)
    else:
        sys.stdout.write("\n".join(map(as_text, rollouts)) or "No such rollout has been kept.\n")
    return 0
