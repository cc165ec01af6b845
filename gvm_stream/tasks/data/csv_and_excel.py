"""Reads the rows of tables (CSV, TSV, Excel), with the row numbers that a spreadsheet shows."""

from __future__ import annotations

import csv
import re
import zlib
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from importlib import import_module
from itertools import chain, islice, zip_longest
from pathlib import Path
from typing import Any, NamedTuple
from zipfile import BadZipFile, ZipFile

from gvm_stream.errors import ConfigError, DataError
from gvm_stream.tasks.data.columns import listed
from gvm_stream.tasks.data.json_files import Rows
from gvm_stream.tasks.data.limits import (
    MAX_ROW_CHARACTERS,
    MAX_UNPACKED_MIB,
    MAX_VALUES,
    PIECE_CHARACTERS,
    TOO_LONG,
    TOO_MANY,
    lines_of,
    row_size,
)

SEPARATORS = "\t,;|"
MAX_TITLE_ROWS = 1000
LINES_TO_FIND_SEPARATOR = 20
BYTE_ORDER_MARK = "\ufeff"
"""It begins a row where files were joined."""


class Header(NamedTuple):
    """Column metadata of a table, known before its rows are read."""

    names: Sequence[str] = ()
    """Column names, if the table has no header."""
    alone: Collection[str] = ()
    """Accepted names of a table's only column, in lower case."""
    section: str = "data"
    """Section of the configuration with the keys of the table."""


def csv_rows(pieces: Iterator[str], where: str, header: Header) -> Rows:
    """Return the rows of a table whose cells are separated by tabs, commas, semicolons or bars."""
    csv.field_size_limit(MAX_ROW_CHARACTERS)
    lines = lines_of(pieces, where)
    separator, above = find_separator(lines, header)
    return _table(_cells(chain(above, lines), separator, where), where, header)


def find_separator(lines: Iterator[str], header: Header) -> tuple[str, list[str]]:
    """Return the separator of a table, and the lines that were read to find it.

    The separator is the one that occurs most often in the first line that contains any of them. Without a header, it is
    the one that divides the first rows most evenly.
    """
    above: list[str] = []
    if header.names:
        for line in islice(lines, LINES_TO_FIND_SEPARATOR):
            above.append("\n" if not above and line[:6].rstrip()[:-1] == "sep=" else line)  # a hint for Excel
            if len(line) > PIECE_CHARACTERS:
                break
        separator = max("\t;,|", key=lambda mark: _evenness(above, mark, len(header.names)))
    else:
        for line in islice(lines, MAX_TITLE_ROWS):
            above.append(line)
            if any(separator in line for separator in SEPARATORS) or line.strip('" \r\n').lower() in header.alone:
                break
        separator = max(SEPARATORS, key="".join(above[-1:]).count)
    return separator, above


def _evenness(lines: Sequence[str], separator: str, columns: int) -> tuple[int, bool]:
    """Return how many rows have the most frequent number of cells, and whether that is the number of `columns`."""
    widths = Counter[int]()
    with suppress(csv.Error):
        for cells in csv.reader((line[:PIECE_CHARACTERS] for line in lines), delimiter=separator):
            widths[len(cells)] += 1
    return max(
        ((rows, width == columns) for width, rows in widths.items() if width >= min(2, columns)), default=(0, False)
    )


def _cells(lines: Iterable[str], separator: str, where: str) -> Iterator[list[str]]:
    number, size, values = 1, 0, 0

    def within_limits() -> Iterator[str]:  # a row continues over several lines if a cell is in quotation marks
        nonlocal size, values
        for line in lines:
            continues, size = size > 0, size + len(line)
            if size > MAX_ROW_CHARACTERS:
                raise DataError(f"{where}, row {number} {TOO_LONG}")
            values += _separators(f'"{line}' if continues else line, separator)
            if values >= MAX_VALUES:
                raise DataError(f"{where}, row {number} {TOO_MANY}")
            yield line if continues else line.removeprefix(BYTE_ORDER_MARK)

    try:
        for cells in csv.reader(within_limits(), delimiter=separator, strict=True):
            number, size, values = number + 1, 0, 0
            yield cells
    except csv.Error as error:
        raise DataError(
            f"{where}, row {number}: {error}; a cell that begins with a quotation mark must end with one, and have "
            "those inside it doubled"
        ) from error


def _separators(line: str, separator: str) -> int:
    """Return the number of separators of a line that are in no quoted cell, which is exact up to `MAX_VALUES`."""
    if '"' in line:
        line = re.sub(rf'(?<![^{separator}])"(?:[^"]++|"")*+"?', "", line, count=MAX_VALUES + 1)
    return line.count(separator)


def sheet_names(path: str, where: str) -> list[str]:
    """Return the names of the sheets of an Excel workbook, first that of the sheet that it opens with."""
    with _sheets(path, where) as sheets:
        return list(sheets)


def sheet_rows(path: str, name: str, where: str, header: Header) -> Rows:
    """Yield the rows of the sheet `name` of an Excel workbook, or else of the one that it opens with."""
    with _sheets(path, where) as sheets:
        if name and name not in sheets:
            raise DataError(f"{where} has no sheet {name!r}; set {header.section}.sheet to one of {listed(sheets)}")
        sheet = sheets[name] if name else next(iter(sheets.values()))
        sheet.reset_dimensions()  # those that the file states may be wrong
        rows = sheet.iter_rows(values_only=True)
        # Excel shows 15 digits, which hides the rounding errors of its formulas.
        shown = ([float(f"{cell:.15g}") if isinstance(cell, float) else cell for cell in row] for row in rows)
        other = f" (sheet {sheet.title}; {header.section}.sheet chooses of {listed(sheets)})" if len(sheets) > 1 else ""
        yield from _table(shown, where + other, header)


@contextmanager
def _sheets(path: str, where: str) -> Iterator[dict[str, Any]]:
    """Raise ConfigError if openpyxl is not installed, and DataError if the file is no workbook or too large."""
    try:
        load_workbook = import_module("openpyxl").load_workbook
    except ModuleNotFoundError as error:
        raise ConfigError(f"{where} needs an optional package; install openpyxl") from error
    try:
        with Path(path).open("rb") as file:
            for part in ZipFile(file).infolist():
                if part.file_size > MAX_UNPACKED_MIB << 20:
                    raise DataError(
                        f"{where} is too large: its part {part.filename} unpacks to {part.file_size >> 20:,} MiB, and "
                        f"may have up to {MAX_UNPACKED_MIB}; save the table as CSV"
                    )
            with closing(load_workbook(file, read_only=True, data_only=True)) as workbook:
                sheets = sorted(workbook.worksheets, key=lambda sheet: sheet is not workbook.active)
                if not sheets:
                    raise DataError(f"{where} has no sheet with cells")
                yield {sheet.title: sheet for sheet in sheets}
    except (BadZipFile, KeyError, SyntaxError, zlib.error) as error:  # SyntaxError is what XML parsers raise
        raise DataError(f"{where} is not an Excel workbook: {error}") from error


def _is_filled(cell: object) -> bool:
    return bool(cell.strip()) if isinstance(cell, str) else cell is not None


def _as_name(cell: object) -> str:
    return "" if cell is None else str(cell).strip()


def _is_later_header(cells: Sequence[object], known: Collection[str]) -> bool:
    """Return whether a row holds only `known` names of columns, in any order, or begins with the first two of them."""
    filled = (_as_name(cell).lower() for cell in cells if _is_filled(cell))
    if (first := next(filled)) not in known:
        return False
    found = [first, *filled]
    return found[:2] == [*islice(known, 2)] or 1 < len(found) == len(set(found).intersection(known))


def _table(rows: Iterator[Sequence[object]], where: str, header: Header) -> Rows:
    """Yield the rows of a table as mappings from column names to cells, without the empty rows.

    Unless the names are given, the header is the first row with several filled cells, or with one of the names
    `header.alone`. Rows above it are taken to be a title and are skipped. Where tables were joined, a later header
    names the columns of the rows below it. Raise DataError if there is no header, if two columns have the same name, or
    if a row has filled cells beyond the columns that have one.
    """
    names, key = list(header.names), f"{header.section}.column_names"
    known = {name.lower(): name for name in names}
    for number, cells in enumerate(rows, 1):
        filled = sum(map(_is_filled, cells))
        if not names or (filled and _is_later_header(cells, known)):
            if not names and number > MAX_TITLE_ROWS:
                break
            found = [name if name in names else known.get(name.lower(), name) for name in map(_as_name, cells)]
            names = found if names or filled > 1 or (filled and "".join(found).lower() in header.alone) else []
            known = known or {name.lower(): name for name in names if name}
            if twice := next((name for name, count in Counter(names).items() if name and count > 1), ""):
                raise DataError(
                    f"{where}, row {number}: two columns are called {twice[:60]!r}; give one another name, or set "
                    f"{key} if the table has no header"
                )
        elif any(map(_is_filled, cells[len(names) :])):
            raise DataError(
                f"{where}, row {number}: {len(cells)} cells, but {key if header.names else 'the header'} names "
                f"{len(names)} columns; a text that holds the separator needs quotation marks"
            )
        elif filled:
            row = {name: cell for name, cell in zip_longest(names, cells[: len(names)]) if name}
            row_size(row, f"{where}, row {number}")
            yield number, row
    if not names:
        raise DataError(f"{where} has no row with the names of several columns; set {key} if the table has no header")
