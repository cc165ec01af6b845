"""Features of training prompts for the allocator: from the columns of their rows, and from an earlier run."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import compress
from typing import Any

import msgspec
import numpy as np

from gvm_stream.allocator.estimates.features import MAX_MAGNITUDE, MAX_VECTOR_SIZE, Features
from gvm_stream.allocator.estimates.population import HeldOutOutcomes
from gvm_stream.config import DataSection, VerifierSection
from gvm_stream.errors import DataError
from gvm_stream.tasks.data.columns import cell
from gvm_stream.tasks.data.json_files import Row, read_json_rows
from gvm_stream.tasks.data.prompts import Prompt, PromptSet, set_of

MAX_LABEL_CHARACTERS = 100
FILE, BEGINNING, ENDING = DERIVED = ("data file", "prompt begins", "prompt ends")
"""Names of the categories that are no columns."""


def with_features(prompt: Prompt, row: Row, data: DataSection) -> Prompt:
    """Return the prompt with the features in its row. Raise DataError for a cell that is none."""

    def refuse(key: str, column: str, expected: str) -> DataError:
        return DataError(f"data.{key} names {column!r}, which is {cell(row, column)!r:.60} in {prompt.id}; {expected}")

    labels = [_filled(cell(row, column)) for column in data.label_columns]
    for column, label in zip(data.label_columns, labels, strict=True):
        if isinstance(label, list | dict) or (isinstance(label, float) and not np.isfinite(label)):
            raise refuse("label_columns", column, "expected a text or a finite number")
    given = [_filled(cell(row, column)) if column else None for column in (data.vector_column, data.pass_rate_column)]
    vector, rate = _numbers(given[0]), _rate(given[1])
    if vector is None and given[0] is not None:
        raise refuse("vector_column", data.vector_column, f"expected 1 to {MAX_VECTOR_SIZE} finite numbers")
    if rate is None and given[1] is not None:
        raise refuse("pass_rate_column", data.pass_rate_column, "expected a number from 0 to 1")
    return msgspec.structs.replace(
        prompt,
        labels=tuple(map(label_of, labels)),
        vector=np.array(vector or [], "<f4").tobytes(),
        pass_rate=rate,
    )


def require_features(train: Sequence[Prompt], data: DataSection) -> None:
    """Raise DataError for a column that no prompt has, and for vectors of different sizes."""
    sizes = {len(prompt.vector) // 4: prompt.id for prompt in train if prompt.vector}
    for key, column, found in (
        *(("label_columns", name, any(p.labels[i] for p in train)) for i, name in enumerate(data.label_columns)),
        ("vector_column", data.vector_column, bool(sizes)),
        ("pass_rate_column", data.pass_rate_column, any(prompt.pass_rate is not None for prompt in train)),
    ):
        if column and not found:
            raise DataError(f"data.{key} names {column!r}, a column that none of the {len(train)} training rows has")
    if len(sizes) > 1:
        both = " and ".join(f"{size} numbers in {prompt}" for size, prompt in list(sizes.items())[:2])
        raise DataError(f"data.vector_column = {data.vector_column!r} has {both}; expected as many in all rows")


def with_estimates(train: Sequence[Prompt], path: str, verifier: VerifierSection | None = None) -> list[Prompt]:
    """Return the prompts with the pass rates that `gvm-stream prompts --json` has written for the same text and gold
    answer, which may have any spelling that `verifier` accepts. Raise DataError for another file, or one
    that has none of the prompts."""
    where, rates = f"data.estimates = {path!r}", {}
    for number, row in read_json_rows(path, where):
        prompt, answer, rate = row.get("prompt"), row.get("answer"), _rate(row.get("pass_rate"))
        if not (isinstance(prompt, str) and isinstance(answer, str)) or rate is None:
            raise DataError(
                f"{where}, line {number}: expected the texts `prompt` and `answer` and a `pass_rate` from 0 to 1, as "
                f"`gvm-stream prompts RUN --json` writes them; pass_rate is {row.get('pass_rate')!r:.40}"
            )
        rates[prompt, answer] = rate
    if verifier:
        from gvm_stream.tasks.data.duplicates import same_answers  # the allocator's process needs no verifier

        earlier = dict(rates.keys())
        other = [p for p in train if p.text in earlier and (p.text, p.answer) not in rates]
        same = same_answers([(p, msgspec.structs.replace(p, answer=earlier[p.text])) for p in other], verifier)
        rates |= {(p.text, p.answer): rates[p.text, earlier[p.text]] for p in compress(other, same)}
    if not any((prompt.text, prompt.answer) in rates for prompt in train):
        raise DataError(f"{where} has {len(rates)} prompts, and none of the {len(train)} training prompts of this run")
    return [msgspec.structs.replace(p, pass_rate=rates.get((p.text, p.answer), p.pass_rate)) for p in train]


def with_categories(train: Sequence[Prompt], found: Mapping[str, Mapping[str, str | None]]) -> list[Prompt]:
    """Return the prompts with the labels in `found`, which maps a column and the id of a prompt to its value."""
    shared: dict[tuple[str | None, ...], tuple[str | None, ...]] = {}
    rows = (tuple(column.get(prompt.id) for column in found.values()) for prompt in train)
    return [msgspec.structs.replace(p, labels=shared.setdefault(row, row)) for p, row in zip(train, rows, strict=True)]


def features_of(prompts: PromptSet, data: DataSection) -> Iterator[tuple[list[str], Features]]:
    """Yield ids of training prompts with their features."""
    train, columns = prompts.train, data.label_columns or prompts.categories
    labels = {f"column {name}": [prompt.labels[i] for prompt in train] for i, name in enumerate(columns)}
    if len(data.train_sets) > 1:
        labels["set"] = [set_of(prompt.id) for prompt in train]
    tokens, rates = [np.frombuffer(prompt.tokens, "<i4") for prompt in train], [prompt.pass_rate for prompt in train]
    if data.images:  # the id of an image is a hash, which says nothing about other prompts
        tokens = [np.maximum(ids, -1) for ids in tokens]
    yield [prompt.id for prompt in train], Features(labels=labels, tokens=tokens, pass_rate=rates)
    if some := [prompt for prompt in train if prompt.vector]:
        vectors = np.frombuffer(b"".join(prompt.vector for prompt in some), "<f4").reshape(len(some), -1)
        yield [prompt.id for prompt in some], Features(vectors={data.vector_column: vectors})


def outcomes_by_labels(prompts: PromptSet, rollouts: Iterable[tuple[str, bool, int]]) -> list[HeldOutOutcomes]:
    """Return the outcomes of held-out rollouts (prompt, success, tokens) for each combination of labels that training
    prompts have, too."""
    ignored = _unshared_categories(prompts)

    def shared(labels: tuple[str | None, ...]) -> tuple[str | None, ...]:
        return tuple(label for i, label in enumerate(labels) if i not in ignored)

    outcomes: dict[object, list[tuple[bool, int]]] = defaultdict(list)
    for prompt, success, tokens in rollouts:
        if prompt in prompts.heldout_labels:
            outcomes[shared(prompts.heldout_labels[prompt])].append((success, tokens))
    positions: dict[object, list[int]] = defaultdict(list)
    for position, one in enumerate(prompts.train):
        if (labels := shared(one.labels)) in outcomes:
            positions[labels].append(position)
    return [
        HeldOutOutcomes(np.array(alike), len(outcomes[labels]), *np.mean(outcomes[labels], axis=0))
        for labels, alike in positions.items()
    ]


def _unshared_categories(prompts: PromptSet) -> set[int]:
    """Return the indices of the derived categories in which most held-out prompts have no value of a training prompt,
    as when they have a file of their own."""
    unshared = set()
    for i in (i for i, name in enumerate(prompts.categories) if name in DERIVED):
        values = {prompt.labels[i] for prompt in prompts.train}
        if 2 * sum(labels[i] in values for labels in prompts.heldout_labels.values()) <= len(prompts.heldout_labels):
            unshared.add(i)
    return unshared


def _filled(value: object) -> object:
    return (value.strip() or None) if isinstance(value, str) else value


def label_of(value: object) -> str | None:
    """Return a cell as a label; None if it is empty."""
    if (value := _filled(value)) is None:
        return None
    text = str(value).removesuffix(".0") if isinstance(value, float) else str(value)
    return text[:MAX_LABEL_CHARACTERS].encode(errors="replace").decode()


def _numbers(value: object) -> list[float] | None:
    """Return a number or a list of numbers, also as a table writes them, or None if the value is neither."""
    if isinstance(value, str):
        with suppress(ValueError, RecursionError):
            value = json.loads(value) if value.startswith("[") else float(value.replace(",", "."))
    values: list[Any] = value if isinstance(value, list) else [value]
    finite = all(isinstance(x, int | float) and abs(x) < MAX_MAGNITUDE for x in values)
    return values if finite and 0 < len(values) <= MAX_VECTOR_SIZE else None


def _rate(value: object) -> float | None:
    percent = isinstance(value, str) and value.endswith("%")
    numbers = _numbers(str(value)[:-1] if percent else value) or []
    rate = numbers[0] / (100 if percent else 1) if len(numbers) == 1 else -1
    return rate if 0 <= rate <= 1 else None
