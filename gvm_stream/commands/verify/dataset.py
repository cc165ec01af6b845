"""Check of every row of a data set. Rows are read as in a run, and the unusable ones are reported with the reason."""

from __future__ import annotations

import msgspec

from gvm_stream.config import Config
from gvm_stream.config.data import Split, prompt_sources
from gvm_stream.config.verifier import used_kinds
from gvm_stream.data.check import Problem
from gvm_stream.data.encode import PromptEncoder
from gvm_stream.data.features import require_features, with_estimates
from gvm_stream.data.prepare import contradicts, read_prompt
from gvm_stream.data.prompts import BadRow, Prompt, label
from gvm_stream.data.sources import source_rows
from gvm_stream.verify.code import shared_sandbox

Place = tuple[Split, str, int]
"""Split, name of the set of prompts, and row."""
KnownPrompts = dict[str, dict[str, tuple[Place, str]]]
"""Maps each prompt, and then the columns that the reward takes, to the place and gold answer of its first row."""


class Checked(msgspec.Struct):
    rows: int = 0
    refused: list[BadRow] = []
    answered: int = 0
    """Number of usable rows whose conversation went on with an answer, which is left out of the prompt."""
    first: Prompt | None = None
    """The first prompt for training."""
    tests_left_out: int = 0


def check_rows(config: Config, encoder: PromptEncoder | None = None) -> Checked:
    """Check all rows, with an encoder also whether they can be encoded. Raise DataError if the source cannot be read,
    and for bad features.

    Held-out rows are read first, because a training row with the same prompt as a held-out row is refused.
    """
    with shared_sandbox(config.verifier.code):
        return _check_rows(config, encoder)


def _check_rows(config: Config, encoder: PromptEncoder | None) -> Checked:
    data = config.data
    splits: tuple[Split, ...] = ("heldout", "train")
    sources = [(split, source) for split in splits for source in prompt_sources(data, split)]
    by_task = "reasoning_gym" in used_kinds(config.verifier)
    checked = Checked()
    seen: KnownPrompts = {}
    train: list[Prompt] = []
    for split, source in sources:
        own = encoder and encoder.with_system(source.data.system)
        for row in source_rows(source, split, entries=by_task, verifier=config.verifier):
            checked.rows += 1
            prompt = read_prompt(source.data, config.verifier, own, split, row, source.name)
            if isinstance(prompt, Prompt):
                prompt = _repeated(config, seen, (split, source.name, row.number), prompt) or prompt
            if isinstance(prompt, Problem):
                where = label(split, source.name)
                bad = BadRow(split=where, row=row.number, problem=prompt.problem, detail=prompt.detail)
                checked.refused.append(bad)
                continue
            checked.answered += prompt.answered
            checked.tests_left_out += prompt.tests_left_out
            if split == "train":
                checked.first = checked.first or prompt
                if data.feature_keys:
                    train.append(prompt)
    if train:
        require_features(train, data)
        if data.estimates:
            with_estimates(train, data.estimates)
    return checked


def _repeated(config: Config, seen: KnownPrompts, place: Place, prompt: Prompt) -> Problem | None:
    variants = seen.setdefault(prompt.text, {})
    first, first_answer = variants.setdefault(prompt.columns, (place, prompt.answer))
    earliest, _ = next(iter(variants.values()))
    if earliest[0] != place[0]:  # a held-out prompt is never trained on, whatever its columns are
        first = earliest
    if first == place:
        return None
    (split, name, _), (other_split, other_name, other_row) = place, first
    if split != other_split:
        return Problem("heldout_in_train", f"the same prompt as {label(other_split, other_name)} row {other_row}")
    if name != other_name:
        other = f"the same prompt as {label(other_split, other_name)} row {other_row}"
        return Problem("duplicate", other) if split == "train" else None
    if contradicts(prompt, first_answer, config.verifier):
        return Problem("conflict", f"the same prompt as row {other_row}, whose answer is {first_answer[:80]!r}")
    if config.data.duplicates == "keep":
        return None
    return Problem("duplicate", f"the same prompt{' and answer' * (first_answer == prompt.answer)} as row {other_row}")
