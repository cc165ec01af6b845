"""Finds the columns that look like categories, which stand in for `data.label_columns` if it names none."""

from __future__ import annotations

import math
from array import array
from collections.abc import Sequence
from itertools import islice

import numpy as np

from gvm_stream.config import DataSection
from gvm_stream.tasks.data.columns import cell, column_names
from gvm_stream.tasks.data.features import DERIVED, MAX_LABEL_CHARACTERS, label_of
from gvm_stream.tasks.data.json_files import Row
from gvm_stream.tasks.images.layout import COLUMNS
from gvm_stream.verify.extraction.extract import gold_answer
from gvm_stream.verify.text_match import gold_text

MAX_COLUMNS = 64
"""Number of columns that are looked at."""
SOLUTION_END = 500
"""Number of last characters of a worked solution in which its box is looked for."""
MAX_CATEGORIES = 8
MAX_VALUES = 512
ROWS_PER_VALUE = 8
"""Least mean number of rows with the same value."""
GIVES_AWAY = 0.9
"""Share of the wrong guesses at the gold answer that a column must remove to count as another form of it."""


class _Column:
    def __init__(self) -> None:
        self.values: dict[str | None, int] = {None: 0}
        self.codes = array("I")
        """Index into `values` for each row, up to the last one that has a value."""


class Categories:
    """Collects the columns of one set of rows. A category has a few short values, each in many rows. Neither the gold
    answer nor a column that gives it away is one: selecting prompts by it would teach the model to guess."""

    def __init__(self, data: DataSection) -> None:
        named = data.prompt_column, data.answer_column, data.solution_column, data.vector_column, data.pass_rate_column
        images = (data.image_column, *COLUMNS) if data.images else ()
        self._named = tuple(f"{name.lower()}." for name in (*named, *images, *data.option_columns) if name)
        self._columns: dict[str, _Column | None] = {}
        """None for a column that is no category."""
        self._answers = array("q")
        """Hash of the gold answer of each row; of a worked solution, that of its result."""

    def add(self, row: Row, answer: str) -> None:
        for name in islice(column_names(row), MAX_COLUMNS):
            if name not in self._columns and len(self._columns) < MAX_COLUMNS:
                self._columns[name] = None if f"{name.lower()}.".startswith(self._named) else _Column()
            if (column := self._columns.get(name)) and not self._append(column, cell(row, name)):
                self._columns[name] = None
        boxed = "\\boxed" in answer and any(self._columns.values())
        self._answers.append(hash(gold_answer(answer[-SOLUTION_END:]) if boxed else gold_text(answer)))

    def add_derived(self, name: str, values: Sequence[str | None]) -> None:
        """Take a category that is no column, with a value for each row that was added."""
        column = _Column()
        column.codes.extend(column.values.setdefault(value, len(column.values)) for value in values)
        self._columns[name] = column

    def found(self) -> dict[str, list[str | None]]:
        """Return the values of each category, with one for each row that was added. A derived one is left
        out if it divides the rows as an earlier one does."""
        rows, found = len(self._answers), dict[str, list[str | None]]()
        for name, column in self._columns.items():
            if column and len(found) < MAX_CATEGORIES:
                codes = np.pad(column.codes, (0, rows - len(column.codes))).astype(np.int64)
                distinct = np.count_nonzero(np.bincount(codes))
                if 1 < distinct <= rows / ROWS_PER_VALUE and not _leaks_answers(codes, np.array(self._answers)):
                    values = self.values(name)
                    if name not in DERIVED or not any(_divide_alike(values, other) for other in found.values()):
                        found[name] = values
        return found

    def values(self, name: str) -> list[str | None]:
        """Return the values of a column for each row, however rare they are; all None unless they are short and few."""
        column = self._columns.get(name) or _Column()
        labels = list(column.values)
        return [labels[code] for code in column.codes] + [None] * (len(self._answers) - len(column.codes))

    def _append(self, column: _Column, value: object) -> bool:
        """Return False for a value that shows that the column is no category."""
        if isinstance(value, float) and math.isnan(value):
            return True
        too_long = isinstance(value, str) and len(value) > MAX_LABEL_CHARACTERS
        if too_long or not (value is None or isinstance(value, (str, int, float))):
            return False
        if without := len(self._answers) - len(column.codes):
            column.codes.extend([0] * without)
        column.codes.append(column.values.setdefault(label_of(value), len(column.values)))
        return len(column.values) <= MAX_VALUES + 1


def _divide_alike(one: Sequence[str | None], other: Sequence[str | None]) -> bool:
    return len(set(zip(one, other, strict=True))) == len(set(one)) == len(set(other))


def _leaks_answers(codes: np.typing.NDArray[np.int64], golds: np.typing.NDArray[np.int64]) -> bool:
    """Return whether the values predict the gold answers, by Goodman and Kruskal's lambda (JASA 49, 1954)."""
    distinct, golds = np.unique(golds, return_inverse=True)
    pairs, counts = np.unique(codes * len(distinct) + golds, return_counts=True)
    right = np.zeros(codes.max() + 1, np.int64)
    np.maximum.at(right, pairs // len(distinct), counts)
    without = int(np.bincount(golds).max())
    return bool(right.sum() - without > GIVES_AWAY * (len(golds) - without))
