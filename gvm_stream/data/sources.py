"""Reads the rows of every kind of prompt source. Each row is yielded once, in order and unchecked."""

from __future__ import annotations

import csv
import json
import tempfile
from collections.abc import Callable, Collection, Iterator, Mapping
from difflib import get_close_matches
from itertools import chain, islice
from pathlib import Path
from types import MappingProxyType
from typing import NamedTuple

from gvm_stream.config import DataSection, ReasoningGymSection, VerifierSection
from gvm_stream.config.data import PromptSource
from gvm_stream.config.data import Split as Split
from gvm_stream.data.files import Row, Rows, csv_rows, encoding_of, json_rows, sheet_rows
from gvm_stream.data.floats import dataset_rows
from gvm_stream.errors import ConfigError, DataError
from gvm_stream.verify.reward_function import needs_gold


class RawRow(NamedTuple):
    prompt: object
    answer: object
    verifier: object = None
    number: int = 0
    """Line number in a JSON Lines file, or the row number that a spreadsheet shows for a table. The rows of other
    sources are counted from 1."""
    columns: Row = MappingProxyType({})
    """All columns of the row, by name."""
    answer_in_chat: bool = False
    """Whether the gold answer is the assistant's answer at the end of the conversation, because there is no answer
    column."""


FILES = ("jsonl", "json", "parquet", "csv", "tsv", "xlsx")
"""Values of `data.source` that are also file name extensions."""
TEXTS = ("jsonl", "json", "csv", "tsv")
ANSWER_COLUMN = DataSection().answer_column
"""Default of `data.answer_column`. A column of this name may be missing if the conversations end with an answer."""
ROWS_TO_FIND_COLUMNS = 100
"""Number of first rows in which a configured column is looked for. Single JSON rows may lack a column, but a column
that none of these rows has is taken to be a wrong name."""


def source_rows(
    source: PromptSource, split: Split, *, entries: bool = False, verifier: VerifierSection | None = None
) -> Iterator[RawRow]:
    """Yield the rows of one of several sets of prompts, like `read_rows`. The column `answer` may be missing if
    `verifier` needs none."""

    def without_gold(row: Row) -> bool:
        kind = source.verifier or str(cell(row, source.data.verifier_column) or "").strip()
        return verifier is not None and not needs_gold(verifier, kind, row)

    alone = (source.data.prompt_column.lower(),) if verifier and not needs_gold(verifier, source.verifier) else ()
    rows = read_rows(source.data, split, entries=entries, key=source.key, without_gold=without_gold, alone=alone)
    return (row._replace(verifier=source.verifier) for row in rows) if source.verifier else rows


def read_rows(
    data: DataSection,
    split: Split,
    *,
    entries: bool = False,
    key: str = "",
    without_gold: Callable[[Row], bool] = lambda _: False,
    alone: Collection[str] = (),
) -> Iterator[RawRow]:
    """Yield the rows of a split. Raise DataError if the source cannot be read.

    If `entries` is true, the answer of a reasoning-gym item is the whole item as JSON, which the verifier
    `reasoning_gym` needs. Messages name `key` as the key of the source, which is `data.SPLIT` if it is not given.
    `without_gold` says whether a row needs no gold answer, and `alone` what the only column of a table may be called.
    """
    if data.source == "reasoning_gym":
        yield from _reasoning_gym_rows(data.reasoning_gym, split, entries=entries)
        return
    path = data.train if split == "train" else data.heldout
    name = data.train_split if split == "train" else data.heldout_split
    where = f"{key or f'data.{split}'} = {path!r}"
    rows = _dataset_rows(data, path, name, where, alone)
    first = list(islice(rows, ROWS_TO_FIND_COLUMNS))
    if not first:
        return
    found = dict.fromkeys(column for _, row in first for column in _columns(row))
    in_chat = data.answer_column == ANSWER_COLUMN and ANSWER_COLUMN not in found
    in_chat = in_chat and all(_ends_with_answer(cell(row, data.prompt_column)) for _, row in first)
    section = key if key not in ("", f"data.{split}") else "data"
    lacking = dict.fromkeys(column for _, row in first for column in row)
    optional = data.answer_column == ANSWER_COLUMN and ANSWER_COLUMN not in found and data.prompt_column in found
    optional = in_chat or (optional and any(without_gold({**lacking, **row}) for _, row in first))
    _require_columns(data, {**found, ANSWER_COLUMN: None} if optional else found, where, section)
    for number, row in chain(first, rows):
        verifier = cell(row, data.verifier_column) if data.verifier_column else None
        columns = {**lacking, **row}
        prompt, answer = cell(row, data.prompt_column), cell(row, data.answer_column)
        yield RawRow(prompt, answer, verifier, number, columns, in_chat)


def _columns(row: Row) -> Iterator[str]:
    """Yield the names of the columns, and `column.member` for each member of an object in a column."""
    for name, value in row.items():
        yield name
        if isinstance(value, Mapping):
            yield from (f"{name}.{member}" for member in _columns(value))


def cell(row: Row, column: str) -> object:
    """Return the value in a column, or in a member `a.b` of the objects in column `a`; None if there is none."""
    if column in row:
        return row[column]
    name, _, member = column.partition(".")
    value = row.get(name)
    return cell(value, member) if member and isinstance(value, Mapping) else None


def _ends_with_answer(prompt: object) -> bool:
    """Return whether a prompt is a conversation (chat messages or ShareGPT) that ends with an assistant message."""
    last = prompt[-1] if isinstance(prompt, list) and prompt else None
    return isinstance(last, Mapping) and (last.get("role") == "assistant" or last.get("from") in ("gpt", "assistant"))


def nearest(name: str, names: Collection[str]) -> str:
    """Return `; did you mean ...?` with the names most similar to this one, or an empty string if none is similar."""
    spelled = {known.lower(): known for known in names}
    close = [spelled[known] for known in get_close_matches(name.lower(), spelled, n=3)]
    return f"; did you mean {' or '.join(close)}?" if close else ""


def _require_columns(data: DataSection, columns: Mapping[str, object], where: str, section: str) -> None:
    named = {key: getattr(data, key) for key in ("prompt_column", "answer_column", "verifier_column")}
    for key, column in named.items():
        if column and column not in columns:
            raise DataError(
                f"{where} has no column {column!r}; set {section}.{key} to the name of the right one: its columns are "
                f"{', '.join(columns)}{nearest(column, columns)}"
            )


def _dataset_rows(data: DataSection, path: str, split: str, where: str, alone: Collection[str]) -> Rows:
    """Yield the rows of a file or data set with their numbers. Raise DataError if it cannot be read."""
    file = Path(path)
    ending = file.suffix[1:].lower()
    source = ending if data.source in FILES and ending in FILES else data.source
    try:
        if source == "xlsx":
            yield from sheet_rows(path, where, alone)
        elif source in TEXTS and ending in TEXTS:
            # Not by `datasets`, whose import takes longer than reading most files.
            with file.open(encoding=encoding_of(file), newline="") as lines:
                yield from _text_rows(source, lines, where, alone)
        else:
            yield from _loaded_rows(data, source, path, split, where, alone)
    except FileNotFoundError as error:
        raise DataError(f'{where} does not exist, or holds no data for data.source = "{source}"') from error
    except UnicodeDecodeError as error:
        byte = f"0x{error.object[error.start]:02x}"
        raise DataError(f"{where} is not encoded as UTF-8 (it has the byte {byte}); save it as UTF-8") from error
    except (OSError, ValueError, csv.Error) as error:
        raise DataError(f'{where} cannot be read with data.source = "{source}": {error}') from error


def _text_rows(source: str, lines: Iterator[str], where: str, alone: Collection[str]) -> Rows:
    return json_rows(lines, where) if "json" in source else csv_rows(lines, where, alone)


def _loaded_rows(data: DataSection, source: str, path: str, split: str, where: str, alone: Collection[str]) -> Rows:
    """Yield what `datasets` reads: Parquet, data sets in folders and on the hub, and text files that are compressed or
    named by a pattern. The rows are streamed, so that nothing is left in its cache."""
    from datasets import load_dataset, load_from_disk
    from datasets.exceptions import DatasetsError

    folder = Path(path)
    with tempfile.TemporaryDirectory(prefix="gvm-stream-") as cache:

        def load(builder: str, /, **options: str | bool | None) -> Iterator[Row]:
            yield from dataset_rows(load_dataset(builder, streaming=True, cache_dir=cache, **options))

        try:
            if source == "parquet":
                yield from enumerate(load("parquet", data_files=path, split="train"), 1)
            elif source != "hub":
                encoding = encoding_of(folder)
                found = load("text", data_files=path, split="train", encoding=encoding, keep_linebreaks=True)
                yield from _text_rows(source, (str(line["text"]) for line in found), where, alone)
            elif (folder / "dataset_dict.json").is_file():
                saved = load_from_disk(path)
                if split not in saved:
                    raise DataError(f"{where} has no split {split!r}; its splits are {', '.join(saved)}")
                yield from enumerate(dataset_rows(saved[split]), 1)
            elif (folder / "state.json").is_file():
                yield from enumerate(dataset_rows(load_from_disk(path)), 1)
            else:
                yield from enumerate(load(path, name=data.name or None, revision=data.revision or None, split=split), 1)
        except (DatasetsError, RuntimeError) as error:  # the latter for data sets with a loading script
            raise ValueError(str(error)) from error


def _reasoning_gym_rows(section: ReasoningGymSection, split: Split, *, entries: bool) -> Iterator[RawRow]:
    """Yield the items of a reasoning-gym task as rows.

    Item i of a task is generated with seed + i, so the held-out items use the seeds that follow those of the training
    items.
    """
    try:
        import reasoning_gym
        from reasoning_gym.factory import DATASETS
    except ModuleNotFoundError as error:
        raise ConfigError(
            'data.source = "reasoning_gym" needs an optional package; install gvm-stream[reasoning-gym]'
        ) from error
    where = f"data.reasoning_gym.task = {section.task!r}"
    if section.task not in DATASETS:
        raise DataError(f"{where} is not a task of reasoning-gym{nearest(section.task, DATASETS)}")
    size, seed = section.size, section.seed
    if split == "heldout":
        size, seed = section.heldout_size, section.seed + section.size
    try:
        items = reasoning_gym.create_dataset(section.task, size=size, seed=seed, **section.options)
    except (TypeError, ValueError, AssertionError) as error:
        raise DataError(f"{where} does not take data.reasoning_gym.options = {section.options}: {error}") from error
    for index in range(size):
        item = items[index]
        answer = _entry_json(section, item) if entries else item["answer"]
        yield RawRow(item["question"], answer, number=index + 1, columns=item)


def _entry_json(section: ReasoningGymSection, item: Mapping[str, object]) -> str:
    """Return an item with its task and options as JSON, which is the gold answer for the verifier `reasoning_gym`.

    Raise DataError if the item cannot be written as JSON.
    """
    gold = {"task": section.task, "options": section.options, "entry": item}
    try:
        return json.dumps(gold, sort_keys=True)
    except (TypeError, ValueError) as error:
        raise DataError(
            f"data.reasoning_gym.task = {section.task!r} makes items that are no JSON ({error}), so the verifier "
            "reasoning_gym cannot be used for it"
        ) from error
