"""Decides which rows are the same task, so that none is both held out and trained on.

Rows are compared by their prompts, since a column such as an id would hide that two are the same. Their other columns
count with `data.heldout_by = "columns"`, and wherever prompts alone would leave one side of the split empty. Of a
prompt, only the question counts: the user's turns, whatever their white space.
"""

from __future__ import annotations

import json
import re
import zlib
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial

import xxhash

from gvm_stream.config import DataSection
from gvm_stream.tasks.data.prompts import Prompt, PromptSet
from gvm_stream.verify.reward.columns import ROW

FEW_PROMPTS = 16
"""Largest number of different prompts that is too few to tell the tasks of a training set apart."""
ROLE = re.compile(r"(?:\A|\n\n)(system|developer|user|assistant|tool): ")
IMAGE = re.compile(r"\[image [^]\n]+\]")
"""The beginning of a turn, and an image, in `Prompt.text`."""


def task_of(prompt: Prompt, data: DataSection, *, columns: bool = False) -> str:
    """Return the text by which a prompt is held out, and is recognised in the other split."""
    if data.whole_rows:
        return _digest(json.loads(prompt.columns)[ROW])
    if not (columns or data.heldout_by == "columns"):
        return prompt.text
    answer = prompt.answer if data.conflicts == "keep" else ""
    return prompt.text + answer + (prompt.columns and _digest(json.loads(prompt.columns)))


def checksum(task: str) -> int:
    """Return the 32-bit hash that decides whether a task is held out."""
    return zlib.crc32(task.encode())


def is_held_out(task: str, share: float) -> bool:
    return checksum(task) < share * 2**32


def heldout_share(sets: Sequence[Collection[Prompt]], data: DataSection) -> set[str]:
    """Return the ids of the prompts that `data.heldout_share` holds out. No training set gives up all of its own.
    Prompts with the same images, or else the same question, follow the one of them whose task sorts first."""
    every = [prompt for prompts in sets for prompt in prompts]
    identities = identities_for_share(every, data)
    for identity in identities:
        first: dict[str, str] = {}
        same = {prompt.id: identity(prompt) for prompt in every}
        for prompt in every:
            task = task_of(prompt, data, columns=identity is identities[-1])
            first[same[prompt.id]] = min(task, first.get(same[prompt.id], task))
        shares = [[one.id for one in own if is_held_out(first[same[one.id]], data.heldout_share)] for own in sets]
        if held := {id for ids, prompts in zip(shares, sets, strict=True) if len(ids) < len(prompts) for id in ids}:
            return held
    return set()


def heldout_twins(train: Collection[Prompt], heldout: Sequence[Prompt], data: DataSection) -> dict[str, str]:
    """Map the id of each prompt that a training set loses to that of the held-out prompt with the same task. A set
    that would lose all its prompts keeps them, since the user then wants to evaluate on the training prompts."""
    for task in _identities(train, data):
        held = {task(prompt): prompt.id for prompt in heldout}
        twins = {prompt.id: twin for prompt in train if held and (twin := held.get(task(prompt)))}
        if len(twins) < len(train):
            return twins
    return {}


def later_twins(added: Collection[Prompt], run: PromptSet, data: DataSection) -> dict[str, str]:
    """Do as `heldout_twins` for prompts that are added to those of a `run`. Tasks are told apart in the coarsest way
    in which most of its held-out prompts are not trained on, which is that of its own split."""
    for task in (identities_for_share if data.holds_out_share else _identities)(run.train, data):
        held = {task(prompt): prompt.id for prompt in run.heldout}
        if 2 * len(held.keys() & map(task, run.train)) < len(held):
            break
    return {prompt.id: twin for prompt in added if (twin := held.get(task(prompt)))}


def count_trained_on(
    train: Sequence[Prompt], heldout: Sequence[Prompt], data: DataSection, before: Collection[str] = ()
) -> int:
    """Return the number of held-out prompts whose task is trained on. `before` has the ids of further ones."""
    task = _identities(train, data)[0]
    tasks = set(map(task, train))
    return sum(task(prompt) in tasks or prompt.id in before for prompt in heldout)


def _identities(train: Collection[Prompt], data: DataSection) -> list[Callable[[Prompt], str]]:
    """Return the ways to tell tasks apart, from coarse to fine. Questions do not tell them apart if there are only a
    few, and system messages have the rest."""
    exact: list[Callable[[Prompt], str]] = [partial(task_of, data=data, columns=columns) for columns in (False, True)]
    if not _by_prompts(data):
        return exact
    questions = len(set(map(_question, train)))
    return [_question, *exact] if questions > FEW_PROMPTS or questions == len({one.text for one in train}) else exact


def identities_for_share(train: Collection[Prompt], data: DataSection) -> list[Callable[[Prompt], str]]:
    identities = _identities(train, data)
    return [partial(_images_or, identities[0]), *identities] if data.images and _by_prompts(data) else identities


def _by_prompts(data: DataSection) -> bool:
    return not data.whole_rows and data.heldout_by != "columns"


def _question(prompt: Prompt) -> str:
    text = prompt.text
    if ROLE.match(text):
        _, *parts = ROLE.split(text)
        text = " ".join(turn for role, turn in zip(parts[::2], parts[1::2], strict=True) if role == "user") or text
    return " ".join(text.split())


def _images_or(otherwise: Callable[[Prompt], str], prompt: Prompt) -> str:
    return "".join(IMAGE.findall(prompt.text)) or otherwise(prompt)


def _digest(columns: Mapping[str, object]) -> str:
    filled = {name: value for name, value in columns.items() if value is not None}
    return xxhash.xxh3_128_hexdigest(json.dumps(filled, sort_keys=True).encode())
