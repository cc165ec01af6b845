"""Reads data sets with `Image` features. `datasets` would decode these without limits, and fetch any URL among them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from copy import deepcopy
from typing import Any

BATCH_ROWS = 16


def has_image_features(dataset: object) -> bool:
    return any(_image_features(getattr(dataset, "features", None)))


def undecoded_rows(dataset: Any, *, content: bool = True) -> Iterator[dict[str, Any]]:  # noqa: ANN401
    """Yield the rows with `{bytes, path}` for each image. Without `content`, the bytes are None."""
    return batch_rows(dataset.with_format("arrow").iter(BATCH_ROWS), dataset.features, content=content)


def batch_rows(batches: Iterable[Any], features: Any, *, content: bool) -> Iterator[dict[str, Any]]:  # noqa: ANN401
    """Like `undecoded_rows`, for batches of Arrow."""
    features = deepcopy(features)
    columns = [name for name, feature in features.items() if any(_image_features(feature))]
    for feature in _image_features(features):
        feature.decode = False
    for batch in batches:
        for row in map(features.decode_example, batch.to_pylist()):
            yield row if content else row | {name: _without_bytes(row[name]) for name in columns}


def _image_features(feature: Any) -> Iterator[Any]:  # noqa: ANN401
    if type(feature).__name__ == "Image" and feature.decode:
        yield feature
    elif isinstance(feature, Mapping | list):
        for member in feature.values() if isinstance(feature, Mapping) else feature:
            yield from _image_features(member)
    elif hasattr(feature, "feature"):
        yield from _image_features(feature.feature)


def _without_bytes(value: object) -> object:
    if isinstance(value, dict):
        return {name: None if name == "bytes" else _without_bytes(member) for name, member in value.items()}
    return [*map(_without_bytes, value)] if isinstance(value, list) else value
