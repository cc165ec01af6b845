"""Prompt ids from the content of rows, so that estimates stay with a row wherever it stands in a data set."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Sequence
from hashlib import blake2b
from typing import Any
from zlib import crc32

import msgspec
from datasets import Dataset


def _plain(value: Any) -> Any:
    if hasattr(value, "tolist"):  # an array
        return value.tolist()
    return crc32(value.tobytes()) if hasattr(value, "tobytes") else type(value).__name__  # a decoded image


_ENCODER = msgspec.json.Encoder(enc_hook=_plain, order="sorted")


def row_id(row: Any) -> str:
    """Return a hash of the values of a row, whatever the order of its columns."""
    try:
        encoded = _ENCODER.encode(row)
    except (TypeError, ValueError):  # what JSON cannot hold, such as keys that are no texts
        encoded = ascii(row).encode()
    return blake2b(encoded, digest_size=12).hexdigest()


def numbered(ids: Iterable[str]) -> list[str]:
    """Return the ids with a number on each repetition. So a row that occurs twice is sampled twice as often."""
    seen, found = Counter[str](), []
    for name in ids:
        found.append(f"{name}-{seen[name]}" if seen[name] else name)
        seen[name] += 1
    return found


def shared(ids: Sequence[str], groups: int) -> list[str]:
    """Return the ids under which rows share their estimates. A batch has an id only once, so the copies of a row take
    turns among as many numbered ids as they need to get their share of a batch with so many `groups`."""
    copies, seen, found = Counter(ids), Counter[str](), []
    for name in ids:
        number = seen[name] % math.ceil(groups * copies[name] / len(ids))
        found.append(f"{name}-{number}" if number else name)
        seen[name] += 1
    return found


def row_ids(rows: Iterable[Any]) -> list[str]:
    """Return the `row_id` of each row. A `Dataset` is read as it is stored, without decoding or a transform."""
    if isinstance(rows, Dataset):
        rows = (row for table in rows.with_format("arrow").iter(batch_size=256) for row in table.to_pylist())
    return [*map(row_id, rows)]
