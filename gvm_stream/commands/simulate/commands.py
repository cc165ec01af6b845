"""`gvm-stream simulate`: compares allocation policies on recorded outcomes. Heavy imports happen inside the command."""

from __future__ import annotations

import argparse
from pathlib import Path

from gvm_stream.errors import ConfigError

DESCRIPTION = """Compare allocation policies on the recorded outcomes of real prompts, without a model. The figure is
the reward variance that a token buys, relative to uniform sampling."""
MAX_PER_PROMPT = 1000


def policy_names(text: str) -> list[str]:
    return [name for name in text.split(",") if name]


def add_command(parser: argparse.ArgumentParser) -> None:
    parser.description = DESCRIPTION
    parser.epilog = "any setting of the allocator: --allocation.key=value, for example --allocation.estimates=counts"
    add = parser.add_argument
    add("--records", type=Path, required=True, metavar="FILE", help="outcomes (JSON Lines), or the directory of a run")
    add("--model", metavar="NAME", help="whose records, if there are several models (default: the first)")
    add(
        "--policies",
        type=policy_names,
        metavar="NAMES",
        help="names of policies, separated by commas; NAME/DESIGN selects another design, as in adaptive/planned, and "
        "NAME@N groups of N; uniform is always run (default: neyman,vade,elimination)",
    )
    add("--per-prompt", type=float, metavar="N", help="mean number of rollouts per prompt in all (default: 2, 8, 32)")
    add("--prompts", type=int, metavar="N", help="number of prompts to sample (default: enough for 25,000 rollouts)")
    add("--batch", type=int, default=0, metavar="N", help="prompts in a step of the recorded run (default: 128)")
    add("--seeds", type=int, default=5, metavar="N", help="number of runs to average over (default: 5)")
    add("--json", action="store_true", help="print one JSON object per policy")
    parser.set_defaults(command=_simulate)


def _simulate(options: argparse.Namespace, overrides: list[str]) -> int:
    from gvm_stream.commands.simulate.on_records import simulate_records

    for name, least in (("seeds", 1), ("prompts", 1), ("batch", 0)):
        value = getattr(options, name)
        if value is not None and value < least:
            raise ConfigError(f"--{name} = {value} must be at least {least}")
    if options.per_prompt is not None and not 1 <= options.per_prompt <= MAX_PER_PROMPT:
        raise ConfigError(f"--per-prompt = {options.per_prompt:g} must be from 1 to {MAX_PER_PROMPT}")
    simulate_records(options, overrides)
    return 0
