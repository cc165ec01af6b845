"""`gvm-stream prompts RUN`: list the training prompts of a run with their estimates. Heavy imports happen inside the
command.

With `--json`, a line has `id`, `prompt`, `answer` and `state`; `pass_rate`, and as `strength` the number of rollouts
that this estimate is worth; the counts `visits` (groups), `successes` and `failures`; the expected `tokens` and
`energy` (squared gradient norm) of a rollout; and the first 80 characters of the most frequent `rejected_answer`, with
`rejected_count` as a lower bound. `stop_reason` says why its newest group has stopped. `check` is `set_aside`,
`wrong_gold` if the model repeats another answer, `hard` or null, and `why` has the evidence.
"""

from __future__ import annotations

import argparse
import json
import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from gvm_stream.errors import ConfigError, plain

if TYPE_CHECKING:
    from gvm_stream.commands.prompt_rows import PromptRow

SHOWN = 20
STATES = ("active", "solved", "hopeless", "quarantined")
HEADER = ("id", "state", "estimate", "accepted", "tokens", "gold", "most rejected", "prompt", "last group", "check")
ORDER = (
    "Rows to check come first: those that were set aside, those in which the model repeats another answer, and\n"
    "those that are merely hard. The others follow by their estimate, and those that were not sampled come last."
)
LEGEND = (
    "estimate: posterior mean of the pass rate. Its prior comes from the other prompts, so after a few rollouts it\n"
    "can be far from the share that was accepted.\n"
)


def add_command(parser: argparse.ArgumentParser) -> None:
    """Set up `parser` as the parser of `gvm-stream prompts`."""
    parser.description = (
        f"List the training prompts of a run with their estimated pass rates. {ORDER} The next run can start from the "
        "output of --json, as data.estimates."
    )
    parser.add_argument("run", type=Path, metavar="RUN", help="directory of a run, which may still be running")
    parser.add_argument("--state", choices=STATES, help="only the prompts in this state")
    parser.add_argument("--number", type=int, metavar="N", help=f"how many (default: {SHOWN}; all with --json)")
    parser.add_argument("--json", action="store_true", help="print one JSON object a line")
    parser.set_defaults(command=_prompts)


def _prompts(options: argparse.Namespace, overrides: list[str]) -> int:
    if overrides:
        raise ConfigError(f"{overrides[0]} has no effect: `prompts` shows a run as it was")
    if options.number is not None and options.number < 1:
        raise ConfigError(f"--number {options.number}: expected a number above 0")
    import msgspec

    from gvm_stream.commands.prompt_rows import read_prompt_rows

    everything = read_prompt_rows(options.run)
    rows = [row for row in everything if options.state in (None, row.state)]
    if options.json:
        sys.stdout.writelines(json.dumps(msgspec.to_builtins(row)) + "\n" for row in rows[: options.number])
        return 0
    states, shown = Counter(row.state for row in everything), rows[: options.number or SHOWN]
    counts = ", ".join(f"{states[state]:,} {state}" for state in STATES if states[state])
    sys.stdout.writelines([f"{len(everything):,} training prompts: {counts}\n\n", *_table(shown)])
    if len(shown) < len(rows):
        sys.stdout.write(f"... and {len(rows) - len(shown):,} more (--number, --json)\n")
    sys.stdout.write(f"\n{ORDER}\n{LEGEND}")
    return 0


def _table(rows: Sequence[PromptRow]) -> Iterator[str]:
    lines = [HEADER, *map(_cells, rows)]
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    for cells in lines:
        yield "  ".join(map(str.ljust, cells, widths)).rstrip() + "\n"


def _cells(row: PromptRow) -> tuple[str, ...]:
    from gvm_stream.broker.history.suspects import CAUSES

    rejected = "-" if row.rejected_answer is None else f"{_short(row.rejected_answer, 16)} ({row.rejected_count}x)"
    numbers = f"{row.pass_rate:.3f}", f"{row.successes} of {row.successes + row.failures}", f"{row.tokens:,.0f}"
    texts = _short(row.answer, 16), rejected, _short(row.prompt, 40), plain(row.stop_reason)
    return row.id, row.state, *numbers, *texts, plain(f"{CAUSES[row.check]}: {row.why}") if row.check else ""


def _short(text: str, width: int) -> str:
    text = plain(text[: width + 1])
    return text if len(text) <= width else text[: width - 3] + "..."
