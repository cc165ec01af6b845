"""Reads the rows of every kind of prompt source. Each row is yielded once, in order and unchecked."""

from __future__ import annotations

import io
import json
import tempfile
import zlib
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import chain
from operator import itemgetter
from pathlib import Path
from types import MappingProxyType
from typing import Any, NamedTuple

from gvm_stream.common.files import text_encoding, undecodable
from gvm_stream.config import DataSection, ReasoningGymSection, VerifierSection
from gvm_stream.config.data import FILES as FILES
from gvm_stream.config.data import TABLES, PromptSource
from gvm_stream.config.data import Split as Split
from gvm_stream.config.verifier import used_kinds
from gvm_stream.dependencies.installed import install_advice
from gvm_stream.errors import ConfigError, DataError
from gvm_stream.tasks.cached_datasets import cached_splits
from gvm_stream.tasks.data.arrow import check_files, holds_bytes, spare_address_space
from gvm_stream.tasks.data.column_template import template_columns
from gvm_stream.tasks.data.columns import cell, column_names, listed, nearest, other_spellings
from gvm_stream.tasks.data.csv_and_excel import Header, csv_rows, find_separator, sheet_names, sheet_rows
from gvm_stream.tasks.data.data_files import DataFiles
from gvm_stream.tasks.data.floats import dataset_rows, parquet_rows
from gvm_stream.tasks.data.json_files import Row, Rows, json_rows
from gvm_stream.tasks.data.limits import (
    NO_MEMORY,
    TOO_DEEP,
    first_rows,
    lines_of,
    pieces_of,
    row_size,
)
from gvm_stream.tasks.data.multiple_choice import MEANINGS, answers_read
from gvm_stream.tasks.data.progress import with_progress
from gvm_stream.tasks.data.row_sample import RowSample
from gvm_stream.tasks.data.total_rows import with_total_labels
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
    total_label: str = ""
    """The cell that marks the row as a total of other rows, such as "Total:"; empty for an ordinary row."""
    file: str = ""
    """Name of its file, if a pattern or a folder has named that."""


TEXTS = ("jsonl", "json", "csv", "tsv")
COLUMN_KEYS = ("prompt_column", "answer_column", "verifier_column")
ANSWER_COLUMN = DataSection().answer_column
"""Default of `data.answer_column`. A column of this name may be missing if the conversations end with an answer."""
ROWS_TO_FIND_COLUMNS = 100
"""Number of first rows in which the configured columns are looked for. Rows of JSON may differ in their columns, so a
name is refused only if no row of the file has it."""
ROWS_TO_CHECK_CHOICES = 1000
MAX_UNREAD_CHOICES = 0.05
"""Share of the gold answers that may name no option although another `data.choice_answer` would read them."""


def source_rows(
    source: PromptSource, split: Split, *, entries: bool = False, verifier: VerifierSection | None = None
) -> Iterator[RawRow]:
    """Yield the rows of one of several sets of prompts, like `read_rows`. The column `answer` may be missing if
    `verifier` needs none."""

    def without_gold(row: Row) -> bool:
        kind = source.verifier or str(cell(row, source.data.verifier_column) or "").strip()
        return verifier is not None and not needs_gold(verifier, kind, row)

    names = template_columns(source.data) or [source.data.prompt_column]
    alone = [name.lower() for name in names] if verifier and not needs_gold(verifier, source.verifier) else []
    by_function = verifier is not None and "python" in (source.verifier, *used_kinds(verifier))
    rows = read_rows(
        source.data, split, entries=entries, key=source.key, without_gold=without_gold, alone=alone,
        all_columns=by_function or source.data.whole_rows,
    )  # fmt: skip
    return (row._replace(verifier=source.verifier) for row in rows) if source.verifier else rows


def read_rows(
    data: DataSection,
    split: Split,
    *,
    entries: bool = False,
    key: str = "",
    without_gold: Callable[[Row], bool] = lambda _: False,
    alone: Collection[str] = (),
    all_columns: bool = False,
) -> Iterator[RawRow]:
    """Yield the rows of a split. Raise DataError if the source cannot be read.

    If `entries` is true, the answer of a reasoning-gym item is the whole item as JSON, which the verifier
    `reasoning_gym` needs. Messages name `key` as the key of the source, which is `data.SPLIT` if it is not given.
    `without_gold` says whether a row needs no gold answer, and `alone` what the only column of a table may be called.
    With `all_columns`, every row has every column that any row has, as None if the source lacks it there.
    """
    key = key or f"data.{split}"
    if data.source == "reasoning_gym":
        for item in with_progress(_reasoning_gym_rows(data.reasoning_gym, split, entries=entries), key):
            if item.number == 1 and (problem := _template_problem(data, list(column_names(item.columns)), "data")):
                raise DataError(f"data.reasoning_gym.task = {data.reasoning_gym.task!r} {problem}")
            yield item
        return
    path = data.train if split == "train" else data.heldout
    name = data.train_split if split == "train" else data.heldout_split
    where = f"{key} = {path!r}"
    section = key if key != f"data.{split}" else "data"
    read = partial(_dataset_rows, data, path, name, where, Header(data.column_names, alone, section))
    files = DataFiles()
    rows = files.followed(read(files))
    first = first_rows(rows, ROWS_TO_FIND_COLUMNS, itemgetter(1))
    if not first:
        return
    seen = [row for _, row in first]
    found = dict.fromkeys(column for row in seen for column in column_names(row))
    named = _named_columns(data)
    if "json" in data.file_format(path) and (all_columns or not found.keys() >= named):
        every = (row for _, row in with_progress(read(DataFiles()), f"the columns of {key}"))
        seen = RowSample[Row](ROWS_TO_FIND_COLUMNS, lambda row: row, column_names).of(every)
        found |= dict.fromkeys(column for row in seen for column in column_names(row))
    spelled = other_spellings(named - {ANSWER_COLUMN} if data.convention == "trl" else named, found)
    found |= dict.fromkeys(spelled)
    lacking = dict.fromkeys(column for row in (*(row for _, row in first), *seen) for column in row)

    def completed(row: Row) -> Row:
        whole = {**lacking, **row}
        for wanted, actual in spelled.items():
            whole[wanted] = cell(row, actual)
        return whole

    seen = [completed(row) for row in seen]
    if data.whole_rows:  # an agent's rows need no prompt
        found.setdefault(DataSection().prompt_column)
    unanswered = data.answer_column == ANSWER_COLUMN and ANSWER_COLUMN not in found
    in_chat = unanswered and not data.prompt_template
    in_chat = in_chat and 2 * sum(_ends_with_answer(cell(row, data.prompt_column)) for row in seen) > len(seen)
    optional = unanswered and (bool(data.prompt_template) or data.prompt_column in found)
    optional = in_chat or (optional and any(map(without_gold, seen)))
    if problem := _column_problem(data, {**found, ANSWER_COLUMN: None} if optional else found, section):
        raise DataError(f"{where} {problem}{_table_advice(data, path, where, section)}")
    with_options, sample = bool(data.option_columns), RowSample[Row](ROWS_TO_CHECK_CHOICES, lambda row: row)
    whole_prompt = "" if data.prompt_template or data.images or with_options else data.prompt_column
    rows = ((number, completed(row)) for number, row in with_progress(chain(first, rows), key))
    for number, row, total in with_total_labels(rows, whole_prompt, data.answer_column):
        if with_options and not total:
            sample.add(row)
        verifier = cell(row, data.verifier_column) if data.verifier_column else None
        prompt, answer = cell(row, data.prompt_column), cell(row, data.answer_column)
        yield RawRow(prompt, answer, verifier, number, row, in_chat, total, files.of_row(number))
    if with_options:
        _require_choice_answers(data, sample.rows(), where, section)


def _named_columns(data: DataSection) -> set[str]:
    """Return the columns that keys name for the prompt, the gold answer and the verifier."""
    prompt = template_columns(data) if data.prompt_template else [data.prompt_column]
    return {*prompt, *data.option_columns, data.answer_column, data.verifier_column, data.image_column} - {""}


def _ends_with_answer(prompt: object) -> bool:
    """Return whether a prompt is a conversation (chat messages or ShareGPT) that ends with an assistant message."""
    last = prompt[-1] if isinstance(prompt, list) and prompt else None
    return isinstance(last, Mapping) and (last.get("role") == "assistant" or last.get("from") in ("gpt", "assistant"))


def _template_problem(data: DataSection, columns: Collection[str], section: str) -> str:
    named = [("prompt_template", column) for column in template_columns(data)]
    named += [("choice_columns" if data.choice_columns else "prompt_template", name) for name in data.option_columns]
    for key, column in named:
        if column not in columns:
            return (
                f"has no column {column!r}, which {section}.{key} names: its columns are "
                f"{listed(columns)}{nearest(column, columns)}"
            )
    return ""


def _column_problem(data: DataSection, columns: Collection[str], section: str) -> str:
    """Return the end of a sentence about the first column that a key names and the rows do not have."""
    if problem := _template_problem(data, columns, section):
        return problem
    for key in ("answer_column", "verifier_column") if data.prompt_template else COLUMN_KEYS:
        if (column := getattr(data, key)) and column not in columns:
            return (
                f"has no column {column!r}; set {section}.{key} to the name of the right one: its columns are "
                f"{listed(columns)}{nearest(column, columns)}"
            )
    return ""


def _table_advice(data: DataSection, path: str, where: str, section: str) -> str:
    """Return what else may be the reason why a table lacks a column."""
    kind = data.file_format(path)
    advice = (
        [f"a table without a header needs {section}.column_names"] if kind in TABLES and not data.column_names else []
    )
    if kind == "xlsx" and len(sheets := sheet_names(path, where)) > 1:
        advice.insert(
            0, f"this is the sheet {data.sheet or sheets[0]}, and {section}.sheet chooses of {listed(sheets)}"
        )
    return f" ({'; '.join(advice)})" if advice else ""


def _require_choice_answers(data: DataSection, rows: Sequence[Row], where: str, section: str) -> None:
    """Raise DataError if the gold answers are counted in another way. Most would still name an option: a wrong one."""
    shares = answers_read(rows, data.option_columns, data.answer_column)
    best = max(shares, key=shares.__getitem__)
    if shares[best] - shares[data.choice_answer] > MAX_UNREAD_CHOICES:
        raise DataError(
            f"{where}: {1 - shares[data.choice_answer]:.0%} of the answers name no option with "
            f'{section}.choice_answer = "{data.choice_answer}"; set it to "{best}" if they {MEANINGS[best]}'
        )


@contextmanager
def reading(where: str, source: str) -> Iterator[None]:
    """Raise DataError for whatever goes wrong with a file or data set inside the `with` block."""
    spare_address_space()
    try:
        yield
    except FileNotFoundError as error:
        raise DataError(f'{where} does not exist, or holds no data for data.source = "{source}"') from error
    except PermissionError as error:
        raise DataError(f"{where} cannot be read: no permission for {error.filename or 'it'}") from error
    except UnicodeDecodeError as error:
        raise DataError(f"{where} {undecodable(error)}") from error
    except MemoryError:
        raise DataError(f"{where} {NO_MEMORY}") from None
    except RecursionError:
        raise DataError(f"{where} {TOO_DEEP}") from None
    except (OSError, EOFError, ValueError, zlib.error) as error:
        raise DataError(f'{where} cannot be read with data.source = "{source}": {str(error)[:500]}') from error


def _dataset_rows(data: DataSection, path: str, split: str, where: str, header: Header, files: DataFiles) -> Rows:
    """Yield the rows of a file or data set with their numbers. Raise DataError if it cannot be read."""
    source = data.file_format(path)
    with reading(where, source):
        if source == "xlsx":
            yield from sheet_rows(path, data.sheet, where, header)
        elif source in TEXTS:
            pieces = _text_pieces(path, files)
            yield from json_rows(pieces, where) if "json" in source else csv_rows(pieces, where, header)
        else:
            check_files(Path(path), source, where)
            for number, row in enumerate(_loaded_rows(data, source, path, split, where, files), 1):
                row_size(row, f"{where}, row {number}")
                yield number, row


def has_semicolons(data: DataSection, split: Split) -> bool:
    """Return whether a split is a table with semicolons between its cells, as spreadsheets save one where numbers have
    a decimal comma."""
    path = data.train if split == "train" else data.heldout
    if data.file_format(path) not in ("csv", "tsv") or Path(path).is_fifo():  # a pipe can be read only once
        return False
    return find_separator(lines_of(_text_pieces(path, DataFiles()), path), Header(data.column_names))[0] == ";"


def _files_of(pattern: str) -> list[str]:
    from datasets.data_files import DataFilesList

    paths: list[str] = DataFilesList.from_patterns([pattern])
    if not paths:
        raise FileNotFoundError(pattern)
    return paths


def _text_pieces(path: str, files: DataFiles) -> Iterator[str]:
    """Yield the text of a file, which may be compressed, or of all files that a pattern names."""
    file = Path(path)
    if file.suffix[1:].lower() in TEXTS and not (set(path) & set("*?[") and not file.exists()):
        # Not by `datasets`, whose import takes longer than reading most files.
        encoding = "utf-8-sig"
        if file.is_file():  # a pipe can be read only once
            with file.open("rb") as content:
                encoding = text_encoding(content)
        with file.open(encoding=encoding, newline="") as text:
            yield from pieces_of(text)
        return
    from datasets import StreamingDownloadManager
    from datasets.utils.file_utils import xopen

    manager = StreamingDownloadManager()
    files.expect(paths := _files_of(path))
    for packed in paths:
        files.opened(packed)
        for name in manager.iter_files(manager.extract([packed])):
            with xopen(name, "rb") as content:
                encoding = text_encoding(content)
            with xopen(name, "rb") as content, io.TextIOWrapper(content, encoding) as text:
                yield from pieces_of(text)


def _loaded_rows(data: DataSection, source: str, path: str, split: str, where: str, files: DataFiles) -> Iterator[Row]:
    """Yield what `datasets` reads: Parquet, and data sets in folders and on the hub. The rows are streamed, so that
    nothing is left in its cache."""
    from datasets import load_dataset, load_dataset_builder, load_from_disk
    from datasets.exceptions import DatasetsError

    folder, rows = Path(path), partial(dataset_rows, images=data.images)
    with tempfile.TemporaryDirectory(prefix="gvm-stream-") as cache:

        def load(builder: str, /, split: str, **options: list[str] | str | bool | None) -> Iterator[Row]:
            dataset = load_dataset(builder, streaming=True, cache_dir=cache, split=split, **options)
            paths: list[str] = []
            if (source == "parquet" or folder.is_dir()) and dataset.num_shards > 1:
                by_split = load_dataset_builder(builder, cache_dir=cache, **options).config.data_files or {}
                paths = by_split.get(split, [])
            if not paths or len(paths) != dataset.num_shards:
                yield from rows(dataset)
                return
            files.expect(paths)
            for index, file in enumerate(paths):
                files.opened(file)
                yield from rows(dataset.shard(len(paths), index))

        try:
            if source == "parquet" and folder.is_file() and (data.images or holds_bytes(folder)):
                yield from parquet_rows(path, images=data.images)
            elif source == "parquet":
                yield from load("parquet", data_files=_files_of(path), split="train")
            elif saved := cached_splits(path, data.name, data.revision, where) or _saved_splits(folder):
                if split not in saved:
                    raise DataError(f"{where} has no split {split!r}; its splits are {', '.join(saved)}")
                yield from rows(saved[split])
            elif (folder / "state.json").is_file():
                yield from rows(load_from_disk(path))
            else:
                yield from load(path, name=data.name or None, revision=data.revision or None, split=split)
        except RecursionError:
            raise
        except (DatasetsError, RuntimeError) as error:  # the latter for data sets with a loading script
            raise ValueError(str(error)) from error


def _saved_splits(folder: Path) -> Mapping[str, Any] | None:
    from datasets import load_from_disk

    return load_from_disk(str(folder)) if (folder / "dataset_dict.json").is_file() else None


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
            f'data.source = "reasoning_gym" needs an optional package: {install_advice("reasoning-gym")}'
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
