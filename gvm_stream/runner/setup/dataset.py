"""Finds out where the rows of a data set are: its format, its splits, the sheet of a workbook and the header."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from pathlib import Path
from string import ascii_uppercase

import msgspec

from gvm_stream.common.files import matches_files
from gvm_stream.config import DataSection
from gvm_stream.config.data import FILES, TABLES
from gvm_stream.errors import ConfigError, DataError
from gvm_stream.runner.setup.columns import ANSWERS, PROMPTS, ROWS, any_rows, find_column
from gvm_stream.runner.setup.draft import Draft
from gvm_stream.tasks.cached_datasets import cached_splits
from gvm_stream.tasks.data.columns import as_text, listed
from gvm_stream.tasks.data.csv_and_excel import sheet_names
from gvm_stream.tasks.data.limits import first_rows
from gvm_stream.tasks.data.sources import reading

ANY_COLUMNS = tuple(map(str, range(64)))
"""Names under which the header of a table is read like any other row."""
NO_NAME = re.compile(r"[-+$]?[\d.,/ %]*\d[.%]?|.*[?=\\].*|.{61,}", re.DOTALL)
"""Pattern of cell values that cannot be column names."""


def decide_source(draft: Draft, data: str) -> None:
    """Decide on the format of a file or dataset, and on which part of it has the rows."""
    draft.decide("data.train", data, "the prompts to train on")
    with reading(draft.wording.data(data), "hub"):
        _decide_format(draft, data)
        section = draft.config().data
        if section.source == "hub":
            _decide_splits(draft, data)
        if section.file_format(data) == "xlsx":
            _decide_sheet(draft, data)
    if section.file_format(data) in TABLES and "data.column_names" not in draft:
        _decide_header(draft, data)


def _decide_format(draft: Draft, data: str) -> None:
    path = Path(data)
    ending = Path(data.removesuffix(".gz")).suffix[1:].lower()
    if path.is_file() or matches_files(data):
        if ending in FILES:
            draft.decide("data.source", ending, "by the ending of the file's name")
        elif "data.source" not in draft:
            raise ConfigError(
                f"{draft.wording.data(data)}: say what format it has with "
                f"{draft.wording.setting('data.source', *FILES)}"
            )
    elif not path.is_dir() and (ending in FILES or path.is_absolute()):
        raise DataError(f"{draft.wording.data(data)}: there is no such file")
    else:
        draft.decide("data.source", "hub", "a Hugging Face dataset")


def _decide_splits(draft: Draft, data: str) -> None:
    if (Path(data) / "state.json").is_file():
        return  # a single split
    saved = Path(data) / "dataset_dict.json"
    splits = json.loads(saved.read_text())["splits"] if saved.is_file() else _hub_splits(draft, data)
    if "train" not in splits and len(splits) > 1 and "data.train_split" not in draft:
        raise ConfigError(
            f"{draft.wording.data(data)}: say what to train on with "
            f"{draft.wording.setting('data.train_split', *splits)}"
        )
    draft.decide("data.train_split", "train" if "train" in splits else splits[0], f"of {', '.join(splits)}")
    heldout = next((name for name in ("test", "validation") if name in splits), None)
    if heldout and draft.config().evaluates and heldout != draft.config().data.train_split:
        draft.decide("data.heldout", data, "accuracy is measured on prompts that are never trained on")
        draft.decide("data.heldout_split", heldout, f"of {', '.join(splits)}")


def _hub_splits(draft: Draft, data: str) -> list[str]:
    section = draft.config().data
    if cached := cached_splits(data, section.name, section.revision, draft.wording.data(data)):
        return list(cached)
    from datasets import get_dataset_config_names, get_dataset_default_config_name, get_dataset_split_names

    revision = section.revision or None
    try:
        if not draft.config().data.name:
            names = get_dataset_config_names(data, revision=revision)
            default = get_dataset_default_config_name(data, revision=revision)
            if default is None:
                raise ConfigError(
                    f"{draft.wording.data(data)}: say which part of it to use with "
                    f"{draft.wording.setting('data.name', *names)}"
                )
            if len(names) > 1:
                draft.decide("data.name", default, f"of {', '.join(names)}")
        return list(get_dataset_split_names(data, draft.config().data.name or None, revision=revision))
    except (OSError, ValueError, RuntimeError) as error:
        raise DataError(
            f"{draft.wording.data(data)}: no file, and no Hugging Face dataset can be read: {error}"
        ) from error


def _decide_sheet(draft: Draft, data: str) -> None:
    """Decide on the first sheet with usual names of columns, or else on the one with the most rows."""
    sheets = sheet_names(data, draft.wording.data(data))
    if len(sheets) == 1:
        return
    section = draft.config().data
    prompts = (str(draft.given("data.prompt_column")).lower().replace(" ", "_"), *section.placeholders, *PROMPTS)

    def merit(sheet: str) -> tuple[bool, int]:
        rows = _cells(msgspec.structs.replace(section, sheet=sheet))
        named = bool(rows and find_column(rows[0], prompts))
        return named, 1 + bool(find_column(rows[0], ANSWERS)) if named else len(rows)

    draft.decide("data.sheet", section.sheet or max(sheets, key=merit), f"of {listed(sheets)}")
    others = [sheet for sheet in sheets if sheet != draft.given("data.sheet")]
    draft.notes.append(f"Sheets that are not used: {listed(others)}. data.sheet names another one.")


def _decide_header(draft: Draft, data: str) -> None:
    """Name the columns of a table whose first row is like the others. Raise ConfigError if only the user can."""
    rows = _cells(draft.config().data)
    if not rows or _is_header(rows, draft):
        return
    width = max(map(len, rows))
    letters = tuple(ascii_uppercase[: width - 2])
    if width == 2:
        names = ["prompt", "answer"]
    elif width > 3 and sum(row[-1].upper() in letters for row in rows) > 0.9 * len(rows):
        names = ["question", *letters, "answer"]
    else:
        raise ConfigError(
            f"{draft.wording.data(data)} has no header; name its {width} columns from left to right, like "
            f"{draft.wording.setting('data.column_names', ['id', 'prompt', 'answer'])}: "
            f"its first row is {listed(rows[0])}"
        )
    draft.decide("data.column_names", names, "the table has no header")


def _is_header(rows: Sequence[Sequence[str]], draft: Draft) -> bool:
    first, section = rows[0], draft.config().data
    given = (section.prompt_column, section.answer_column, *section.placeholders)
    if find_column(first, (*PROMPTS, *ANSWERS)) or {*given} & {*first} or tuple(first) == ANY_COLUMNS[: len(first)]:
        return True
    below = {cell for row in rows[1:] if row != first for cell in enumerate(row)}
    return not any(name and (NO_NAME.fullmatch(name) or (place, name) in below) for place, name in enumerate(first))


def _cells(data: DataSection) -> list[list[str]]:
    """Return the first rows of a table that have several cells, with its header; none if they cannot be read."""
    try:
        rows = first_rows(
            any_rows(msgspec.structs.replace(data, column_names=ANY_COLUMNS)), ROWS // 10, lambda row: row
        )
    except DataError:
        return []
    found = [[as_text(cell).strip() for cell in row.values()] for row in rows]
    for cells in found:
        while cells and not cells[-1]:
            cells.pop()
    return [cells for cells in found if sum(map(bool, cells)) > 1]
