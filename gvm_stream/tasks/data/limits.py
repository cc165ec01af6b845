"""The greatest size and nesting of a row of data, and the reading of text that never holds more than one such row."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from itertools import chain, islice
from typing import IO, TypeVar

from gvm_stream.errors import DataError

MAX_ROW_CHARACTERS = 1 << 28
"""Maximum size of a row in characters. Rows of programming tasks have tests of 100 MB."""
MAX_VALUES = 5_000_000
MAX_DEPTH = 100
MAX_TEXT_CHARACTERS = 1 << 20
"""Maximum characters of a worked solution, and of a gold answer that is compared with the text of a response."""
MAX_UNPACKED_MIB = 512
"""Maximum unpacked size in MiB of one part of a workbook, and of the packed tests of a row."""
PIECE_CHARACTERS = 1 << 20

TOO_LONG = f"is too large: a row may have up to {MAX_ROW_CHARACTERS:,} characters"
TOO_MANY = f"is too large: a row may have up to {MAX_VALUES:,} values"
TOO_DEEP = f"is nested too deeply: a row may have up to {MAX_DEPTH} levels of lists and objects"
NO_MEMORY = f"needs more memory than there is; a row may have up to {MAX_ROW_CHARACTERS:,} characters"

_STRING = re.compile(r'"(?:[^"\\]++|\\.?)*+"?')
T = TypeVar("T")


def max_prompt_characters(max_tokens: int) -> int:
    """Return the length beyond which a prompt is not given to the tokenizer, which takes hundreds of bytes for each
    character. Text has about four characters in a token."""
    return max(1 << 18, 16 * max_tokens)


def pieces_of(file: IO[str]) -> Iterator[str]:
    """Yield the lines of a file, the long ones in several pieces. The last one ends with a line break too."""
    ended = True
    while piece := file.readline(PIECE_CHARACTERS):
        ended = piece.endswith(("\n", "\r"))
        yield piece
    if not ended:
        yield "\n"


def lines_of(pieces: Iterable[str], where: str, start: int = 1) -> Iterator[str]:
    """Yield the whole lines, of which the first has the number `start`. Raise DataError for one that is too long."""
    held: list[str] = []
    number, size = start, 0
    for piece in pieces:
        held.append(piece)
        size += len(piece)
        if size > MAX_ROW_CHARACTERS:
            raise DataError(f"{where}, line {number} {TOO_LONG}")
        if piece.endswith(("\n", "\r")):
            line, held, number, size = "".join(held), [], number + 1, 0
            yield line


def has_too_many_values(text: str) -> bool:
    """Return whether the JSON text of a row, or of its beginning, has too many values."""
    marks = ",[{"
    if len(text) <= MAX_VALUES or sum(map(text.count, marks)) <= MAX_VALUES:
        return False
    return sum(map(_STRING.sub("", text, count=2 * MAX_VALUES).count, marks)) > MAX_VALUES


def row_size(row: Mapping[str, object], where: str = "a row") -> int:
    """Return the number of characters and values in a row. Raise DataError if it is beyond a limit."""
    level: Collection[object] = row.values()
    characters, values = 0, len(row)
    for _ in range(MAX_DEPTH):
        inner: list[Collection[object]] = []
        for value in level:
            if isinstance(value, (str, bytes)):
                characters += len(value)
            elif isinstance(value, (dict, list)):
                inner.append(value.values() if isinstance(value, dict) else value)
                values += len(value)
        if characters > MAX_ROW_CHARACTERS or values > MAX_VALUES:
            raise DataError(f"{where} {TOO_LONG if characters > MAX_ROW_CHARACTERS else TOO_MANY}")
        if not inner:
            return characters + values
        level = list(chain.from_iterable(inner))
    raise DataError(f"{where} {TOO_DEEP}")


def first_rows(
    rows: Iterable[T], count: int, columns: Callable[[T], Mapping[str, object]], max_size: int = MAX_ROW_CHARACTERS
) -> list[T]:
    """Return the first `count` rows, or fewer if together they exceed `max_size`, as `row_size` counts it."""
    first, size = [], 0
    for row in islice(rows, count):
        first.append(row)
        size += row_size(columns(row))
        if size > max_size:
            break
    return first
