"""Check of every row of a data set. Rows are read as in a run, and the unusable ones are reported with the reason."""

from __future__ import annotations

import msgspec

from gvm_stream.config import Config
from gvm_stream.config.data import Split, prompt_sources
from gvm_stream.tasks.data.chat_template import PromptEncoder
from gvm_stream.tasks.data.duplicates import repeat_key
from gvm_stream.tasks.data.features import require_features, with_estimates
from gvm_stream.tasks.data.heldout_split import heldout_twins
from gvm_stream.tasks.data.prompts import BadRow, Prompt, label
from gvm_stream.tasks.data.row_check import Problem
from gvm_stream.tasks.data.rows.source import SourceRows
from gvm_stream.verify.code import shared_sandbox

KnownPrompts = dict[tuple[str, str, str], str]
"""Maps a prompt and the columns that the reward takes to the set and row that have them first."""


class Checked(msgspec.Struct):
    rows: int = 0
    refused: list[BadRow] = []
    answered: int = 0
    """Number of usable rows whose conversation went on with an answer, which is left out of the prompt."""
    first: Prompt | None = None
    """The first prompt for training."""
    tests_left_out: int = 0
    sets: dict[str, tuple[int, int]] = {}
    """Number of usable rows and of all rows, for each set of prompts by its label."""
    unused_images: int = 0


def check_rows(config: Config, encoder: PromptEncoder | None = None, *, strict: bool = False) -> Checked:
    """Check all rows, with an encoder also whether they can be encoded. Raise DataError if the source cannot be read,
    for bad features and, if `strict`, for the problems that the configuration makes errors in a run.

    Held-out rows are read first, because a training row with the same prompt as a held-out row is refused.
    """
    with shared_sandbox(config.verifier.code):
        return _check_rows(config, encoder, strict=strict)


def _check_rows(config: Config, encoder: PromptEncoder | None, *, strict: bool) -> Checked:
    data = config.data
    splits: tuple[Split, ...] = ("heldout", "train")
    sources = [(split, source) for split in splits for source in prompt_sources(data, split)]
    checked = Checked()
    heldout: list[Prompt] = []
    taken: KnownPrompts = {}
    train: list[Prompt] = []
    for split, source in sources:
        rows, where = SourceRows(source, config.verifier, split, encoder), label(split, source.name)
        if strict:
            rows.require_no_errors()
        if split == "train":
            twins = heldout_twins(rows.prompts().values(), heldout[::-1], data)  # names the first of equal rows
            for row, prompt in rows.prompts().items():
                if other := twins.get(prompt.id) or taken.get(repeat_key(prompt, data)):
                    problem = "heldout_in_train" if prompt.id in twins else "duplicate"
                    rows.rows[row] = Problem(problem, f"the same prompt as {other}")
        checked.unused_images += rows.unused_images.rows
        checked.rows += len(rows.rows)
        checked.sets[where] = len(rows.prompts()), len(rows.rows)
        checked.refused += rows.bad_rows()
        for row, prompt in rows.prompts().items():
            checked.answered += prompt.answered
            checked.tests_left_out += prompt.tests_left_out
            if split == "train":
                taken.setdefault(repeat_key(prompt, data), f"{where} row {row}")
                train.append(prompt)
            else:
                heldout.append(msgspec.structs.replace(prompt, id=f"{where} row {row}"))
    checked.first = next(iter(train), None)
    if train:
        require_features(train, data)
        if data.estimates:
            with_estimates(train, data.estimates)
    return checked
