"""Differences between the same chunk of two weights files, exact to the bit.

A step at a small learning rate changes a few per cent of bfloat16 weights, most of them by one unit in the last place.
In float16 it changes up to eight times as many, so that more chunks are sent whole.
A delta has, for each 16-bit word that changed, its distance from the one before and its difference. They take a byte
and half a byte; the few that need more are escaped, and follow at the end. Zstandard compresses both lists.

vLLM's own sparse transfer is not used: it takes an index and a value for every change, and serves vLLM alone.
"""

from __future__ import annotations

import struct
from typing import Any

import numpy as np
import numpy.typing as npt

from gvm_stream.errors import WireError

CHUNK_BYTES = 4 << 20
MAX_CHANGED = 0.25
"""Share of changed words above which a chunk is sent as it is: encoding would take longer than sending."""
_LIST = struct.Struct("<III")
"""Header of a list: its length, the number of escaped values, and its compressed size."""
_BYTE, _HALF = 255, 15
"""The values that stand for a larger one, in a byte and in half of one."""
_ZERO = 7
"""Offset of differences."""
_BLOCK = 1 << 15
"""Number of groups that are compared at a time, so that they are still in the CPU's cache when changes are read."""


def encode_delta(old: bytes, new: bytes) -> bytes | None:
    """Return the delta from `old` to `new`, or None if it would not pay."""
    if len(old) != len(new) or len(new) % 2:
        return None
    padding = bytes(-len(new) % 8)
    before, after = np.frombuffer(old + padding, "<u8"), np.frombuffer(new + padding, "<u8")
    places, steps, left = [np.zeros(1, np.uint32)], [np.zeros(0, np.uint16)], MAX_CHANGED * len(new) / 2
    for first in range(0, len(after), _BLOCK):
        of_old, of_new = before[first : first + _BLOCK], after[first : first + _BLOCK]
        (fours,) = (of_old != of_new).nonzero()  # first the groups of four words with a change, then the words
        difference = of_new.take(fours).view("<u2") - of_old.take(fours).view("<u2")
        (changed,) = (difference != 0).nonzero()
        if (left := left - len(changed)) < 0:
            return None
        steps.append(difference.take(changed))
        places.append((fours.astype(np.uint32) + first).take(changed >> 2) << 2 | changed.astype(np.uint32) & 3)
    return _packed(np.diff(np.concatenate(places)), _BYTE) + _packed(np.concatenate(steps) + _ZERO, _HALF)


def patch(chunk: bytearray | memoryview, delta: bytes) -> None:
    """Turn an old chunk into the one for which `encode_delta` gave `delta`. Raise WireError if it is no delta of it."""
    try:
        words = np.frombuffer(chunk, "<u2")
        gaps, end = _unpacked(delta, 0, _BYTE, len(words))
        steps, _ = _unpacked(delta, end, _HALF, len(words))
        np.add.at(words, gaps.cumsum(out=gaps), steps - _ZERO)
    except (struct.error, OSError, ValueError, IndexError) as error:
        raise WireError(f"a delta of {len(delta)} bytes does not fit a chunk of {len(chunk)}: {error}") from error


def _packed(values: npt.NDArray[Any], escape: int) -> bytes:
    short, large = values.astype(np.uint8), np.flatnonzero(values >= escape)
    short[large] = escape
    if escape == _HALF:
        short, high = np.array_split(short, 2)
        short[: len(high)] |= high * 16
    content: bytes = _zstd().compress(short.tobytes() + values[large].astype("<u4").tobytes(), asbytes=True)
    return _LIST.pack(len(values), len(large), len(content)) + content


def _unpacked(delta: bytes, start: int, escape: int, most: int) -> tuple[npt.NDArray[Any], int]:
    """Return the list at `start`, and its end."""
    count, large, size = _LIST.unpack_from(delta, start)
    if not large <= count <= most:
        raise ValueError(f"it has {count} changes")
    end, length = start + _LIST.size + size, count if escape == _BYTE else -(-count // 2)
    content = _zstd().decompress(delta[end - size : end], length + 4 * large, asbytes=True)
    short = np.frombuffer(content, np.uint8, length)
    if escape == _HALF:
        short = np.concatenate([short & _HALF, short >> 4])[:count]
    values: npt.NDArray[Any] = short.astype(np.intp if escape == _BYTE else np.uint16)
    values[np.flatnonzero(short == escape)] = np.frombuffer(content[length:], "<u4")
    return values, end


def _zstd() -> Any:  # noqa: ANN401
    import pyarrow  # takes a while, and most runs need no deltas

    return pyarrow.Codec("zstd", 1)
