"""The newest completions of a run, for its progress display."""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import cached_property
from pathlib import Path

from rich.table import Table

from gvm_stream.broker.completions.rollout_log import newest_batch
from gvm_stream.broker.completions.text import RolloutReader, ShownRollout, shortened
from gvm_stream.runner.display import terminal
from gvm_stream.tasks.data.prompt_store import load_prompt_set
from gvm_stream.tasks.data.prompts import Prompt

ROWS = 3
PROMPT_CHARACTERS = 1000
"""Length to which prompts and answers are shortened, since all of them stay in memory."""


class RecentCompletions:
    def __init__(self, run: Path, model: str) -> None:
        self._run, self._model = run, model

    def read(self, committed: int) -> list[ShownRollout]:
        """Return the kept rollouts of the newest committed batch. Raise GvmStreamError if they cannot be read."""
        batch = newest_batch(self._run, committed)
        return [self._reader.read(batch, sample) for sample in batch.samples] if batch else []

    @cached_property
    def _reader(self) -> RolloutReader:
        return RolloutReader(self._model, map(_short, load_prompt_set(self._run / "prompts.msgpack").train))


def _short(prompt: Prompt) -> Prompt:
    text, answer = (shortened(text, PROMPT_CHARACTERS) for text in (prompt.text, prompt.answer))
    return Prompt(id=prompt.id, text=text, answer=answer, tokens=b"")


def spread(rollouts: Sequence[ShownRollout], number: int) -> list[ShownRollout]:
    """Return up to `number` rollouts, evenly spaced from the highest reward to the lowest."""
    ranked = sorted(rollouts, key=lambda rollout: math.inf if rollout.reward is None else -rollout.reward)
    number = min(number, len(ranked))
    return [ranked[i * (len(ranked) - 1) // max(number - 1, 1)] for i in range(number)]


def completions_table(rollouts: Sequence[ShownRollout], width: int) -> Table:
    """Return a line for each of a few rollouts. It has the end of the prompt, because many prompts begin alike."""
    table = Table(box=None, padding=(0, 2, 0, 0), pad_edge=False, header_style="dim", expand=True)
    room = max(width // 4, 2)
    table.add_column("reward", justify="right", no_wrap=True)
    table.add_column("prompt", max_width=room)
    table.add_column(f"completion in batch {rollouts[0].step}", ratio=1)
    for rollout in spread(rollouts, ROWS):
        prompt, response = (" ".join(text.split()) for text in (rollout.question, rollout.response or rollout.reason))
        prompt = prompt if len(prompt) <= room else f"…{prompt[1 - room :]}"
        table.add_row(terminal.share(rollout.reward), terminal.one_line(prompt), terminal.one_line(response[:width]))
    return table
