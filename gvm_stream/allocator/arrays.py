"""Array types of the allocator, and arrays in saved states."""

from __future__ import annotations

from typing import Any

import numpy as np
import numpy.typing as npt

Floats = npt.NDArray[np.float64]
Bools = npt.NDArray[np.bool_]
Ints = npt.NDArray[np.int64]


def to_bytes(array: npt.NDArray[Any], dtype: npt.DTypeLike) -> bytes | None:
    """Return the values of an array, or None if it has none, because `torch.load` refuses empty bytes."""
    return array.astype(dtype, copy=False).tobytes() or None


def from_bytes(content: bytes | None, dtype: npt.DTypeLike) -> npt.NDArray[Any]:
    return np.frombuffer(content or b"", dtype).copy()


def pack(array: npt.NDArray[Any]) -> list[Any]:
    """Return an array as plain data."""
    return [array.dtype.str, list(array.shape), to_bytes(array, array.dtype)]


def unpack(packed: list[Any]) -> npt.NDArray[Any]:
    dtype, shape, content = packed
    return from_bytes(content, dtype).reshape(shape)


def with_room(array: npt.NDArray[Any], rows: int) -> npt.NDArray[Any]:
    """Return the array with at least this many rows; new ones are 0. This takes O(1) per row in the long run."""
    if rows <= len(array):
        return array
    grown = np.zeros((max(rows, len(array) * 9 // 8), *array.shape[1:]), array.dtype)
    grown[: len(array)] = array
    return grown
