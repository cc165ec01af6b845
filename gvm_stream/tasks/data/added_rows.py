"""Finds the rows that have been added to the data of a run. The run's prompts keep their ids and their order."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Callable, Sequence
from pathlib import PurePath
from typing import Any

from msgspec.structs import replace

from gvm_stream.config import DataSection
from gvm_stream.errors import DataError
from gvm_stream.tasks.data.heldout_split import count_trained_on, heldout_twins, later_twins
from gvm_stream.tasks.data.prompts import BadRow, Prompt, PromptSet, label, set_of
from gvm_stream.verify.reward.columns import TAG

SHOWN_CHARACTERS = 60


def extended(stored: PromptSet, fresh: PromptSet, data: DataSection) -> PromptSet:
    """Return the `stored` prompts of a run with the further ones of `fresh`, which has all training rows as they are
    now, and holds none out. Raise DataError if it lacks a stored one."""
    split_off = stored.heldout if data.holds_out_share else ()
    known = stored.train + split_off
    found = counterparts(known, fresh.train)
    if missing := [prompt for prompt in known if prompt.id not in found]:
        raise DataError(
            f"{len(missing)} of the run's {len(known)} prompts are gone or different, such as {missing[0].id}, "
            f"{missing[0].text[:SHOWN_CHARACTERS]!r}"
        )
    unnamed_set = stored.unnamed_set or _set_of_unnamed(stored, found, data)

    old = {prompt.id for prompt in found.values()}
    further = [prompt for prompt in fresh.train if prompt.id not in old]
    twins = later_twins(further, stored, data)
    added = _as_part_of(stored, [prompt for prompt in further if prompt.id not in twins], fresh.categories)
    of_heldout = [bad for bad in stored.bad_rows if bad.split.startswith("heldout")]
    return replace(
        stored,
        train=stored.train + added,
        bad_rows=(*of_heldout, *fresh.bad_rows, *(_left_out(prompt, twin) for prompt, twin in twins.items())),
        trained_on=max(stored.trained_on, count_trained_on(stored.train + added, stored.heldout, data)),
        earlier_sizes=(*stored.earlier_sizes, len(stored.train)) if added else stored.earlier_sizes,
        unnamed_set=unnamed_set,
    )


def held_out_as_stored(stored: PromptSet, fresh: PromptSet, data: DataSection) -> tuple[Prompt, ...]:
    """Return the prompts of `fresh` that a run with added rows holds out. The share of all rows would also have some
    that it has trained on."""
    found = counterparts(stored.heldout, fresh.train + fresh.heldout)
    if len(found) == len(stored.heldout):
        return tuple(replace(found[prompt.id], id=prompt.id) for prompt in stored.heldout)
    trained = heldout_twins(fresh.heldout, stored.train, data)  # the caller has asked for other prompts
    return tuple(prompt for prompt in fresh.heldout if prompt.id not in trained)


def counterparts(stored: Sequence[Prompt], fresh: Sequence[Prompt]) -> dict[str, Prompt]:
    """Map the ids of `stored` prompts to different prompts of `fresh` with the same content, where there are such."""
    content = _content(stored, fresh)
    unused: dict[object, list[Prompt]] = defaultdict(list)
    for prompt in reversed(fresh):
        unused[content(prompt)].append(prompt)
    return {prompt.id: same.pop() for prompt in stored if (same := unused.get(content(prompt)))}


def _content(stored: Sequence[Prompt], fresh: Sequence[Prompt]) -> Callable[[Prompt], object]:
    """Return a function that gives what a row asks and how it is judged. Tokens do not count, since a chat template
    may show the date, nor do columns that only one side has, since the reward may take others now."""
    names = shared_columns(stored, fresh)

    def content(prompt: Prompt) -> object:
        return prompt.text, prompt.answer, prompt.verifier, prompt.solution, columns_among(prompt, names)

    return content


def shared_columns(first: Sequence[Prompt], second: Sequence[Prompt]) -> set[str]:
    of_first = {name for prompt in first for name in comparable_columns(prompt)}
    return of_first.intersection(name for prompt in second for name in comparable_columns(prompt))


def columns_among(prompt: Prompt, names: set[str]) -> str:
    """Return those of a prompt's columns that have these names, as JSON."""
    return json.dumps({name: one for name, one in comparable_columns(prompt).items() if name in names}, sort_keys=True)


def comparable_columns(prompt: Prompt) -> dict[str, Any]:
    """Return the columns of a prompt in a form that is the same in every run."""

    def comparable(found: dict[str, Any]) -> object:
        if found.get(TAG) == "image":  # the run may have moved
            return PurePath(found["value"]).name
        return {name: value for name, value in found.items() if value is not None}  # a table fills in later columns

    columns: dict[str, Any] = json.loads(prompt.columns or "{}", object_hook=comparable)
    return columns


def _set_of_unnamed(stored: PromptSet, found: dict[str, Prompt], data: DataSection) -> str:
    """Return the set that the rows of `data.train` have become, if they have. Raise DataError if it shows them
    otherwise."""
    first = stored.train[0].id
    name = "" if set_of(first) else set_of(found[first].id)
    if name and (system := data.train_sets[name].system) not in ("", data.system):
        raise DataError(f"data.train_sets.{name}.system = {system!r} is not the system message that they had")
    return name


def _as_part_of(stored: PromptSet, added: Sequence[Prompt], categories: Sequence[str]) -> tuple[Prompt, ...]:
    """Return prompts with unused ids, and with the labels of the stored categories in place of their own."""
    taken, addition = {prompt.id for prompt in stored.train}, len(stored.earlier_sizes) + 1
    prompts = []
    for prompt in added:
        labels = prompt.labels
        if categories or stored.categories:
            labels = tuple(map(dict(zip(categories, labels, strict=True)).get, stored.categories))
        unused = f"{prompt.id}.{addition}" if prompt.id in taken else prompt.id
        prompts.append(replace(prompt, id=unused, labels=labels))
    return tuple(prompts)


def _left_out(prompt: str, twin: str) -> BadRow:
    split, row = label("train", set_of(prompt)), int(prompt.rpartition("-")[2])
    return BadRow(split=split, row=row, problem="heldout_in_train", detail=f"the same prompt as {twin}")
