"""Array types of the allocator, and arrays in saved states."""

from __future__ import annotations

from typing import Any

import numpy as np
import numpy.typing as npt

Floats = npt.NDArray[np.float64]
Bools = npt.NDArray[np.bool_]
Ints = npt.NDArray[np.int64]


def pack(array: npt.NDArray[Any]) -> list[Any]:
    """Return an array as plain data."""
    return [array.dtype.str, list(array.shape), array.tobytes()]


def unpack(packed: list[Any]) -> npt.NDArray[Any]:
    dtype, shape, content = packed
    return np.frombuffer(content, dtype).reshape(shape).copy()


def with_room(array: npt.NDArray[Any], rows: int) -> npt.NDArray[Any]:
    """Return the array with at least this many rows; new ones are 0. This takes O(1) per row in the long run."""
    if rows <= len(array):
        return array
    grown = np.zeros((max(rows, len(array) * 9 // 8), *array.shape[1:]), array.dtype)
    grown[: len(array)] = array
    return grown
