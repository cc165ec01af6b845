"""Reads the rows of JSON files, with the line numbers that an editor shows.

Texts stay as they are written. The JSON and CSV readers of `datasets` are not used because they infer column types:
they turn texts that look like dates into timestamps and integers into floats, and they refuse a whole file because of
one lone surrogate.
"""

from __future__ import annotations

import gzip
import io
import json
import re
import zlib
from collections.abc import Callable, Iterator, Mapping
from itertools import chain
from pathlib import Path

from gvm_stream.errors import DataError
from gvm_stream.tasks.data.limits import (
    MAX_ROW_CHARACTERS,
    NO_MEMORY,
    PIECE_CHARACTERS,
    TOO_DEEP,
    TOO_LONG,
    TOO_MANY,
    has_too_many_values,
    lines_of,
    pieces_of,
    row_size,
)

Row = Mapping[str, object]
Rows = Iterator[tuple[int, Row]]
"""Iterator over pairs of a row number and the row."""
EXPECTED = "one object per line or one array of objects was expected"
_NOT_BLANK = re.compile(r"\S")


class WrittenNumber(float):
    """A float from a JSON file that keeps the `text` with which the file writes it."""

    __slots__ = ("text",)

    def __init__(self, text: str) -> None:
        self.text = text


def json_rows(pieces: Iterator[str], where: str, parse_float: Callable[[str], float] = WrittenNumber) -> Rows:
    """Yield the rows of a JSON file that holds either one object per line or one array of objects. `pieces` are those
    of `pieces_of`.

    Raise DataError if the file holds anything else, or a row beyond the limits.
    """
    decoder, start = json.JSONDecoder(parse_float=parse_float), 1
    for piece in pieces:
        if piece.strip():
            break
        start += piece.endswith(("\n", "\r"))
    else:
        return
    if piece.lstrip().startswith("["):
        yield from _JsonArray(piece.lstrip()[1:], pieces, decoder).rows(where)
        return
    for number, line in enumerate(lines_of(chain([piece], pieces), where, start), start):
        if line.isspace():
            continue
        place = f"{where}, line {number}"
        if has_too_many_values(line):
            raise DataError(f"{place} {TOO_MANY}")
        try:
            value = decoder.decode(line)
        except (ValueError, RecursionError) as error:
            raise _not_json(error, place) from error
        yield number, _object(value, place)


class _JsonArray:
    """Reads the members of an array one after the other, so that the file may be larger than a row."""

    def __init__(self, text: str, pieces: Iterator[str], decoder: json.JSONDecoder) -> None:
        """`text` is what follows the opening bracket in its piece."""
        self._text, self._position, self._pieces, self._decoder = text, 0, pieces, decoder

    def rows(self, where: str) -> Rows:
        number = 0
        while (mark := self._next_mark()) != "]":
            number += 1
            place = f"{where}, row {number}"
            if number > 1:
                if mark != ",":
                    raise DataError(f"{place}: no comma before it and no end of the array; {EXPECTED}")
                self._position += 1
                self._next_mark()
            yield number, _object(self._member(place), place)
        self._position += 1
        if self._next_mark():
            raise DataError(f"{where} continues after the end of its array; {EXPECTED}")

    def _next_mark(self) -> str:
        """Move on to the next character that is not blank and return it; at the end, return an empty string."""
        while not (found := _NOT_BLANK.search(self._text, self._position)):
            self._position = len(self._text)
            if not self._read_more():
                return ""
        self._position = found.start()
        return found[0]

    def _member(self, place: str) -> object:
        while True:
            try:
                value, self._position = self._decoder.raw_decode(self._text, self._position)
            except json.JSONDecodeError as error:
                cut_off = error.msg.startswith("Unterminated") or error.pos > len(self._text) - len("-Infinity")
                if cut_off and len(self._text) - self._position > MAX_ROW_CHARACTERS:
                    raise DataError(f"{place} {TOO_LONG}") from None
                if cut_off and has_too_many_values(self._text[self._position :]):
                    raise DataError(f"{place} {TOO_MANY}") from None
                if not (cut_off and self._read_more()):
                    raise DataError(f"{place}: not a JSON object ({error.msg}); {EXPECTED}") from None
            except (ValueError, RecursionError) as error:
                raise _not_json(error, place) from error
            else:
                return value

    def _read_more(self) -> bool:
        """Double the text that is not yet decoded, up to the size of a row. Return whether the file had more."""
        held = [self._text[self._position :]]
        wanted = max(PIECE_CHARACTERS, min(len(held[0]), MAX_ROW_CHARACTERS - len(held[0]) + 1))
        while wanted > 0 and (piece := next(self._pieces, "")):
            held.append(piece)
            wanted -= len(piece)
        self._text, self._position = "".join(held), 0
        return len(held) > 1


def _not_json(error: Exception, place: str) -> DataError:
    if isinstance(error, RecursionError):
        return DataError(f"{place} {TOO_DEEP}")
    return DataError(f"{place}: not a JSON object ({error}); {EXPECTED}")


def read_json_rows(path: str | Path, where: str) -> Rows:
    """Yield the rows of a JSON file, which may be compressed by gzip. Raise DataError if it cannot be read."""
    try:
        with Path(path).open("rb") as file:
            content = gzip.GzipFile(fileobj=file) if file.peek(2).startswith(b"\x1f\x8b") else file
            with io.TextIOWrapper(content, json.detect_encoding(content.peek(4)[:4])) as text:
                yield from json_rows(pieces_of(text), where, float)
    except MemoryError:
        raise DataError(f"{where} {NO_MEMORY}") from None
    except UnicodeError as error:
        raise DataError(f"{where} is not text in UTF-8; expected JSON Lines") from error
    except (OSError, EOFError, zlib.error) as error:
        raise DataError(f"{where} cannot be read: {getattr(error, 'strerror', None) or error}") from error


def _object(row: object, where: str) -> Row:
    row_size(row if isinstance(row, dict) else {"": row}, where)
    if not isinstance(row, dict):
        raise DataError(f"{where}: not a JSON object but {json.dumps(row)[:40]!r}")
    return row
