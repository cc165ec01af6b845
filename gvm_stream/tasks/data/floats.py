"""Gives numbers that were stored with less than double precision their decimals back: 1.9, not 1.899999976158142."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from decimal import Decimal
from typing import Any

import numpy as np

from gvm_stream.tasks.data.json_files import Row
from gvm_stream.tasks.images.features import BATCH_ROWS, batch_rows, has_image_features, undecoded_rows

NARROW = ("float32", "float16")
MAX_LIST = 256
"""Maximum length of a list whose decimals are restored. Longer lists are embeddings, whose decimals matter to nobody
and would take long to find."""


def dataset_rows(dataset: Any, *, images: bool = False) -> Iterator[Row]:  # noqa: ANN401
    """Yield the rows of a data set of `datasets`, which widens all floats. `images` keeps the bytes of images."""
    features = getattr(dataset, "features", None) or {}
    rows = dataset.with_format(None) if features else dataset
    yield from _restored(undecoded_rows(rows, content=images) if has_image_features(rows) else rows, features)


def parquet_rows(path: str, *, images: bool) -> Iterator[Row]:
    """Like `dataset_rows`, page by page. `datasets` would unpack a row group, which may be the whole file."""
    from datasets import Features
    from pyarrow.parquet import ParquetFile

    with ParquetFile(path, buffer_size=1 << 20, pre_buffer=False) as file:
        features = Features.from_arrow_schema(file.schema_arrow)
        batches = file.iter_batches(BATCH_ROWS, use_threads=False)
        yield from _restored(batch_rows(batches, features, content=images), features)


def _restored(rows: Iterable[Row], features: Mapping[str, object]) -> Iterator[Row]:
    narrow = {name: kind for name, kind in features.items() if any(n in repr(kind) for n in NARROW)}
    for row in rows:
        yield {**row, **{name: _shortest(row[name], kind) for name, kind in narrow.items()}}


def _shortest(value: object, feature: object) -> object:
    member = feature[0] if isinstance(feature, list) else getattr(feature, "feature", feature)
    if isinstance(value, list) and len(value) <= MAX_LIST:
        return [_shortest(each, member) for each in value]
    if isinstance(value, Mapping) and isinstance(member, Mapping):
        return {name: _shortest(each, member.get(name)) for name, each in value.items()}
    dtype = getattr(feature, "dtype", "")
    if isinstance(value, float) and not value.is_integer() and dtype in NARROW:
        return float(str(np.dtype(dtype).type(value)))
    return value


def before_widening(value: float) -> float:
    """Return the short decimal of which a double is exactly the float32, as after the export of such a column to JSON.
    Any other double is returned as it is: fewer than one in a billion looks like this by chance."""
    short = float(f"{value:.6g}")
    if short != value and abs(value) < 2**24 and float(np.float32(short)) == value:
        return short if len(Decimal(repr(value)).as_tuple().digits) > 12 else value
    return value
