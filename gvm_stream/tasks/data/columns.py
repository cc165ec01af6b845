"""Finds the columns of a row by their names, and writes their values as text."""

from __future__ import annotations

import json
import math
from collections.abc import Collection, Iterator, Mapping
from difflib import get_close_matches
from itertools import islice

from gvm_stream.tasks.data.json_files import Row, WrittenNumber

NAMES_SHOWN = 50


def column_names(row: Row) -> Iterator[str]:
    """Yield the names of the columns, and `column.member` for each member of an object in a column."""
    for name, value in row.items():
        yield name
        if not isinstance(value, (str, int)) and isinstance(value, Mapping):  # the second test is slow
            yield from (f"{name}.{member}" for member in column_names(value))


def cell(row: Row, column: str) -> object:
    """Return the value in a column, or in a member `a.b` of the objects in column `a`; None if there is none."""
    if column in row:
        return row[column]
    name, _, member = column.partition(".")
    value = row.get(name)
    return cell(value, member) if member and isinstance(value, Mapping) else None


def other_spellings(wanted: Collection[str], columns: Collection[str]) -> dict[str, str]:
    """Map each wanted name that is no column to the only column that differs from it in case alone."""
    found = {name: [one for one in columns if one.lower() == name.lower()] for name in wanted if name not in columns}
    return {name: found[name][0] for name in sorted(found) if len(found[name]) == 1}


def as_text(value: object) -> str:
    """Return a value as it stands in a prompt. A list of texts has a line for each, and a list of numbers commas."""
    if value is None or (isinstance(value, float) and math.isnan(value)):
        return ""
    if isinstance(value, WrittenNumber):
        return value.text
    if isinstance(value, list) and not any(isinstance(one, list | Mapping) for one in value):
        return ("\n" if any(isinstance(one, str) for one in value) else ", ").join(map(as_text, value))
    if isinstance(value, bool | list | Mapping):
        return json.dumps(value, ensure_ascii=False, default=str)
    return str(value)


def listed(names: Collection[str]) -> str:
    """Return names for a message, which stays short whatever a file holds."""
    return ", ".join(name[:60] for name in islice(names, NAMES_SHOWN)) + (", ..." if len(names) > NAMES_SHOWN else "")


def nearest(name: str, names: Collection[str]) -> str:
    """Return `; did you mean ...?` with the names most similar to this one, or an empty string if none is similar."""
    spelled = {known.lower(): known for known in islice(names, 1000)}
    close = [spelled[known] for known in get_close_matches(name[:200].lower(), spelled, n=3)]
    return f"; did you mean {' or '.join(close)}?" if close else ""
