"""Decides which rows are the same task, so that none is both held out and trained on.

Rows are compared by their prompts, since a column such as an id would hide that two are the same. Their other columns
count with `data.heldout_by = "columns"`, and wherever prompts alone would leave one side of the split empty.
"""

from __future__ import annotations

import json
import zlib
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial

import xxhash

from gvm_stream.config import DataSection
from gvm_stream.data.prompts import Prompt
from gvm_stream.verify.reward.columns import ROW

FEW_PROMPTS = 16
"""Largest number of different prompts of a training set that may all be evaluated on, since it has none to spare."""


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
    """Return the ids of the prompts that `data.heldout_share` holds out. No training set gives up all of its own."""
    for task in _identities(data):
        shares = [[one.id for one in prompts if is_held_out(task(one), data.heldout_share)] for prompts in sets]
        if held := {id for ids, prompts in zip(shares, sets, strict=True) if len(ids) < len(prompts) for id in ids}:
            return held
    return set()


def heldout_twins(train: Collection[Prompt], heldout: Sequence[Prompt], data: DataSection) -> dict[str, str]:
    """Map the id of each prompt that a training set loses to that of the held-out prompt with the same task."""
    for task in _identities(data):
        held = {task(prompt): prompt.id for prompt in heldout}
        twins = {prompt.id: twin for prompt in train if held and (twin := held.get(task(prompt)))}
        if len(twins) < len(train):
            return twins
    return twins if len({prompt.text for prompt in train}) > FEW_PROMPTS else {}


def count_trained_on(train: Sequence[Prompt], heldout: Sequence[Prompt], data: DataSection) -> int:
    """Return the number of held-out prompts whose task is trained on."""
    tasks = {task_of(prompt, data) for prompt in train}
    return sum(task_of(prompt, data) in tasks for prompt in heldout)


def _identities(data: DataSection) -> list[Callable[[Prompt], str]]:
    return [partial(task_of, data=data, columns=columns) for columns in (False, True)]


def _digest(columns: Mapping[str, object]) -> str:
    filled = {name: value for name, value in columns.items() if value is not None}
    return xxhash.xxh3_128_hexdigest(json.dumps(filled, sort_keys=True).encode())
