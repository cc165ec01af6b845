"""Reads the rows of JSON files and of tables (CSV, TSV, Excel), with the row numbers that an editor or a spreadsheet
shows.

Texts stay as they are written. The JSON and CSV readers of `datasets` are not used because they infer column types:
they turn texts that look like dates into timestamps and integers into floats, and they refuse a whole file because of
one lone surrogate.
"""

from __future__ import annotations

import csv
import gzip
import io
import json
import sys
import zlib
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from importlib import import_module
from itertools import chain, zip_longest
from pathlib import Path
from zipfile import BadZipFile

from gvm_stream.errors import ConfigError, DataError

Row = Mapping[str, object]
Rows = Iterator[tuple[int, Row]]
"""Iterator over pairs of a row number and the row."""


class WrittenNumber(float):
    """A float from a JSON file that keeps the `text` with which the file writes it."""

    def __init__(self, text: str) -> None:
        self.text = text


def encoding_of(path: Path) -> str:
    """Return the encoding of a text file.

    UTF-16 and UTF-32 are recognized by the first bytes of the file. Every other file is taken to be UTF-8.
    """
    if path.is_file():
        with path.open("rb") as file:
            found = json.detect_encoding(file.read(4))
        if not found.startswith("utf-8"):
            return found
    return "utf-8-sig"  # with or without a byte order mark


def json_rows(lines: Iterator[str], where: str, parse_float: Callable[[str], float] = WrittenNumber) -> Rows:
    """Yield the rows of a JSON file that holds either one object per line or one array of objects.

    Raise DataError if the file holds anything else.
    """
    begun = False
    for number, line in enumerate(lines, 1):
        if not line.strip():
            continue
        array = not begun and line.lstrip().startswith("[")
        text = "".join([line, *lines]) if array else line
        try:
            value = json.loads(text, parse_float=parse_float)
        except (ValueError, RecursionError) as error:
            expected = "one object per line or one array of objects was expected"
            raise DataError(f"{where}, line {number}: not a JSON object ({error}); {expected}") from error
        if array:
            yield from ((n, _object(row, f"{where}, row {n}")) for n, row in enumerate(value, 1))
            return
        begun = True
        yield number, _object(value, f"{where}, line {number}")


def read_json_rows(path: str | Path, where: str) -> Rows:
    """Yield the rows of a JSON file, which may be compressed by gzip. Raise DataError if it cannot be read."""
    try:
        with Path(path).open("rb") as file:
            content = gzip.GzipFile(fileobj=file) if file.peek(2).startswith(b"\x1f\x8b") else file
            with io.TextIOWrapper(content, json.detect_encoding(content.peek(4)[:4])) as lines:
                yield from json_rows(lines, where, float)
    except UnicodeError as error:
        raise DataError(f"{where} is not text in UTF-8; expected JSON Lines") from error
    except (OSError, EOFError, zlib.error) as error:
        raise DataError(f"{where} cannot be read: {getattr(error, 'strerror', None) or error}") from error


def _object(row: object, where: str) -> Row:
    if not isinstance(row, dict):
        raise DataError(f"{where}: not a JSON object but {json.dumps(row)[:40]!r}")
    return row


SEPARATORS = "\t,;|"


def csv_rows(lines: Iterator[str], where: str, alone: Collection[str] = ()) -> Rows:
    """Return the rows of a table whose cells are separated by tabs, commas, semicolons or bars.

    The separator is the one that occurs most often in the first line that contains any of them.
    """
    above: list[str] = []
    for line in lines:
        above.append(line)
        if any(separator in line for separator in SEPARATORS) or line.strip('" \r\n').lower() in alone:
            break
    csv.field_size_limit(sys.maxsize)
    separator = max(SEPARATORS, key="".join(above[-1:]).count)
    return _table(csv.reader(chain(above, lines), delimiter=separator, strict=True), where, alone)


def sheet_rows(path: str, where: str, alone: Collection[str] = ()) -> Rows:
    """Return the rows of the sheet that is shown when an Excel workbook is opened.

    Raise ConfigError if openpyxl is not installed, and DataError if the file is not an Excel workbook.
    """
    try:
        load_workbook = import_module("openpyxl").load_workbook
    except ModuleNotFoundError as error:
        raise ConfigError(f"{where} needs an optional package; install openpyxl") from error
    try:
        rows = load_workbook(path, read_only=True, data_only=True).active.iter_rows(values_only=True)
        # Excel shows 15 digits, which hides the rounding errors of its formulas.
        shown = ([float(f"{cell:.15g}") if isinstance(cell, float) else cell for cell in row] for row in rows)
        return _table(shown, where, alone)
    except (BadZipFile, KeyError) as error:
        raise DataError(f"{where} is not an Excel workbook: {error}") from error


def _table(rows: Iterator[Sequence[object]], where: str, alone: Collection[str]) -> Rows:
    """Yield the rows of a table as mappings from column names to cells, without the empty rows.

    The header is the first row with several filled cells, or with one of the lower-case names `alone`. Rows above
    it are taken to be a title and are skipped. Raise DataError if there is no header, if two columns have the same
    name, or if a row has filled cells beyond the columns of the header.
    """
    names: list[str] = []
    for number, cells in enumerate(rows, 1):
        filled = sum(cell not in (None, "") for cell in cells)
        if not names:
            names = [str(name or "").strip() for name in cells]
            names = names if filled > 1 or (filled and "".join(names).lower() in alone) else []
            if twice := next((name for name in names if name and names.count(name) > 1), ""):
                raise DataError(f"{where}, row {number}: two columns are called {twice!r}; give one another name")
        elif any(cell not in (None, "") for cell in cells[len(names) :]):
            raise DataError(
                f"{where}, row {number}: {len(cells)} cells, but the header names {len(names)} columns; a text that "
                "holds the separator needs quotation marks"
            )
        elif filled:
            yield number, {name: cell for name, cell in zip_longest(names, cells[: len(names)]) if name}
    if not names:
        raise DataError(f"{where} has no row with the names of several columns")
