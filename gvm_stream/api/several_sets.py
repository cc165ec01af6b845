"""Joins the files of a list, or the data sets of a dict, to one list of rows that name their source in a column."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from os import PathLike, fspath
from pathlib import Path
from typing import Any

from gvm_stream.config import DataSection
from gvm_stream.config.data import FILES
from gvm_stream.errors import DataError
from gvm_stream.runner.setup.columns import any_rows

COLUMN = "data set"
SPLIT = re.compile(r"(?<![a-z])(train(ing)?|test|val(id|idation)?|eval|dev)(?![a-z])", re.IGNORECASE)
"""A word that makes a name that of a split. Held-out rows must not become a source."""


def joined(data: Any, name: str) -> Any:  # noqa: ANN401
    """Return the rows of the argument `name` if it has several sources, and otherwise the argument itself."""
    if isinstance(data, list | tuple) and data and all(map(_is_file, data)):
        data = {fspath(path): path for path in data}
    elif not (isinstance(data, Mapping) and data and all(map(_is_source, data.items()))):
        return data
    return [{**row, COLUMN: str(source)} for source, rows in data.items() for row in _rows(rows, f"{name}[{source!r}]")]


def is_set_of_rows(value: object) -> bool:
    return hasattr(value, "column_names") or (
        isinstance(value, list) and all(isinstance(row, Mapping) for row in value)
    )


def _is_file(value: object) -> bool:
    return isinstance(value, str | PathLike) and _format(value) in FILES


def _is_source(item: tuple[object, object]) -> bool:
    name, rows = item
    return not SPLIT.search(str(name)) and (is_set_of_rows(rows) or hasattr(rows, "iloc") or _is_file(rows))


def _format(path: str | PathLike[str]) -> Any:  # noqa: ANN401
    return Path(fspath(path).removesuffix(".gz")).suffix[1:].lower()


def _rows(rows: Any, where: str) -> Iterable[Mapping[str, object]]:  # noqa: ANN401
    if _is_file(rows):
        return any_rows(DataSection(source=_format(rows), train=fspath(rows)))
    if isinstance(rows, Mapping) or not hasattr(rows, "__len__"):
        raise DataError(f"{where} is of type {type(rows).__name__}, expected a Dataset, a list of dicts or a file")
    found: Iterable[Mapping[str, object]] = rows.to_dict("records") if hasattr(rows, "iloc") else rows
    return found
