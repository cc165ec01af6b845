"""Counts the rows of a text run that have images, so that the run can say that the model does not get them."""

from __future__ import annotations

from gvm_stream.tasks.data.json_files import Row
from gvm_stream.tasks.images.layout import COLUMNS, folder_of, holds_images


class UnusedImages:
    def __init__(self, source: str) -> None:
        self.rows, self._folder = 0, folder_of(source)
        self._columns: list[str] | None = None
        """Found in the first row, so that data without images cost nothing more."""

    def add(self, row: Row) -> None:
        if self._columns is None:
            self._columns = [name for name in row if name.lower() in COLUMNS or self._holds(row, name)]
        if self._columns:
            self.rows += any(self._holds(row, name) for name in self._columns)

    def _holds(self, row: Row, column: str) -> bool:
        return holds_images(column, row.get(column), self._folder)
