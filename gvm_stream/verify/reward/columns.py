"""The columns of a row as JSON for the verifier's processes. Dates, times, decimals and bytes keep their types."""

from __future__ import annotations

import datetime
import json
from collections.abc import Mapping
from decimal import Decimal
from typing import Any

import msgspec

TYPES = (datetime.datetime, datetime.date, datetime.time, datetime.timedelta, Decimal, bytes)
"""Types of Arrow's values that JSON lacks, subclasses first."""
TAG = "\0type"
ROW = "\0row"
"""Key of the whole row, which an agent gets."""
_BY_NAME = {kind.__name__: kind for kind in TYPES}


def encode_columns(columns: Mapping[str, object]) -> str:
    return json.dumps(columns, default=_tagged)


def decode_columns(text: str) -> dict[str, object]:
    columns: dict[str, object] = json.loads(text or "{}", object_hook=_untagged if "\\u0000" in text else None)
    return columns


def image_reference(path: str) -> object:
    """Return the value that `decode_columns` turns into the image in this file."""
    return {TAG: "image", "value": path}


def _tagged(value: object) -> object:
    kind = next((kind for kind in TYPES if isinstance(value, kind)), None)
    if isinstance(value, datetime.date):  # pandas has a subclass, which msgspec does not take
        written = value.isoformat()
    elif isinstance(value, datetime.timedelta):
        written = f"{'-' * (value.days < 0)}PT{abs(value).total_seconds():.6f}S"
    else:
        written = msgspec.to_builtins(value) if kind else str(value)
    return {TAG: kind.__name__, "value": written} if kind else written


def _untagged(found: dict[str, Any]) -> object:
    if found.get(TAG) == "image":
        from gvm_stream.verify.reward.lazy_image import LazyImage

        return LazyImage(found["value"])
    kind = _BY_NAME.get(str(found.get(TAG)))
    return msgspec.convert(found["value"], kind) if kind else found
