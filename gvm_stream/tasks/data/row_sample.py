"""A seeded random sample of the rows of a data set, drawn in one pass and in bounded memory."""

from __future__ import annotations

import heapq
import random
from collections.abc import Callable, Hashable, Iterable, Mapping
from typing import Generic, TypeVar

from gvm_stream.tasks.data.limits import MAX_ROW_CHARACTERS, row_size

MAX_RARE_ROWS = 20
"""Largest number of rows that are added to a sample for their kind."""
T = TypeVar("T")


class RowSample(Generic[T]):
    """A uniform sample of `count` rows, or of fewer if together they are larger than one row may be."""

    def __init__(
        self,
        count: int,
        columns: Callable[[T], Mapping[str, object]],
        kinds: Callable[[T], Iterable[Hashable]] = lambda _: (),
    ) -> None:
        """`kinds` returns what a sample must not miss however rare it is, such as the names of a row's columns. The
        first row of each kind is added to the sample, unless that takes more than `MAX_RARE_ROWS` rows."""
        self._count, self._columns, self._kinds = count, columns, kinds
        self._random = random.Random(0)
        self._drawn: list[tuple[float, int, int, T]] = []
        """Heap of (priority, position, size, row)."""
        self._threshold, self._size, self._position = 0.0, 0, 0
        self._seen: set[Hashable] | None = set()
        self._rare: dict[int, T] = {}

    def add(self, row: T) -> T:
        """Consider a row for the sample, and return it."""
        self._position += 1
        if self._seen is not None and (new := {*self._kinds(row)} - self._seen):
            self._seen |= new
            if row_size(self._columns(row)) <= MAX_ROW_CHARACTERS // MAX_RARE_ROWS:
                self._rare[self._position] = row
            if len(self._rare) > MAX_RARE_ROWS:
                self._seen, self._rare = None, {}
        if (priority := self._random.random()) >= self._threshold:
            size = row_size(self._columns(row))
            heapq.heappush(self._drawn, (priority, self._position, size, row))
            self._size += size
            while len(self._drawn) > self._count or self._size > MAX_ROW_CHARACTERS:
                self._threshold, _, size, _ = heapq.heappop(self._drawn)
                self._size -= size
        return row

    def rows(self) -> list[T]:
        """Return the sample so far, in the order of the data set."""
        found = self._rare | {position: row for _, position, _, row in self._drawn}
        return [found[position] for position in sorted(found)]

    def of(self, rows: Iterable[T]) -> list[T]:
        """Return the sample of these rows."""
        for row in rows:
            self.add(row)
        return self.rows()
