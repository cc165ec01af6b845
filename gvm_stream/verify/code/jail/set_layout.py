"""Gives the copy of a set the hash table of the original, so that both iterate and pop in the same order.

That order depends on all that was ever added and removed, so no call of `set` can reproduce it. A layout is a text: a
summary of the table, a colon, and a mark for each slot.
"""

from __future__ import annotations

import ctypes
import itertools

from .changes import POINTER, identical

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

EMPTY, MEMBER, REMOVED = b".xo"
_MARKS = bytes.maketrans(b"\0\1", bytes([EMPTY, MEMBER]))
SMALLEST = 8
"""Number of slots of the table that is part of the set itself."""
REMOVED_HASH = -1
_REMOVED_KEY = ctypes.c_ssize_t.in_dll(ctypes.pythonapi, "_PySet_Dummy").value
_allocate = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.c_size_t, ctypes.c_size_t)(("PyMem_Calloc", ctypes.pythonapi))
_free = ctypes.PYFUNCTYPE(None, ctypes.c_void_p)(("PyMem_Free", ctypes.pythonapi))


class SetHeader(ctypes.Structure):
    """The fields of CPython's `PySetObject`. The small table follows them."""

    _fields_ = [(name, ctypes.c_ssize_t) for name in ("fill", "used", "mask", "table", "hash", "finger")]


def summary(value: object) -> str:
    header = _header(value)
    return f"{header.finger} {header.fill} {header.mask}:"


def layout_of(value: object) -> str:
    header = _header(value)
    keys, hashes = _slots(header)
    marks = bytearray(map(bool, keys)).translate(_MARKS)
    if header.fill != header.used:
        for slot in itertools.compress(itertools.count(), map(REMOVED_HASH.__eq__, hashes)):
            marks[slot] = REMOVED
    return summary(value) + marks.decode()


def arrange(value: Any, members: list[Any], layout: str) -> bool:
    """Move the members of a set, which has just been made of them, to the slots of a layout.

    Return False if the set has to be made anew because a member is not found in its slot. Its hash may be its address,
    which differs between the processes, or a program may have forged the layout.
    """
    if layout_of(value) == layout and identical(list(value), members):
        return True
    numbers, _, text = layout.partition(":")
    finger, marks = int(numbers.split()[0]), text.encode()
    header = _header(value)
    hashes = dict(zip(*_slots(header), strict=True))
    if not (_is_table(marks) and marks.count(MEMBER) == len(members) == len(value)):
        return False
    if hashes.keys() - {0, _REMOVED_KEY} != set(map(id, members)):
        return False
    entries, keys = [0] * (2 * len(marks)), map(id, members)
    for slot, mark in enumerate(marks):
        if mark == MEMBER:
            key = next(keys)
            entries[2 * slot : 2 * slot + 2] = key, hashes[key]
        elif mark == REMOVED:
            entries[2 * slot : 2 * slot + 2] = _REMOVED_KEY, REMOVED_HASH
    _replace_table(header, entries, len(marks) - marks.count(EMPTY), finger)
    return all(map(value.__contains__, members))


def _header(value: object) -> SetHeader:
    return SetHeader.from_address(id(value) + object.__basicsize__)


def _slots(header: SetHeader) -> tuple[memoryview, memoryview]:
    """Return the address and the hash of what is in each slot."""
    entries = memoryview(ctypes.string_at(header.table, (header.mask + 1) * 2 * POINTER)).cast("l")
    return entries[::2], entries[1::2]


def _is_table(marks: bytes) -> bool:
    """Python relies on a size that is a power of two, and on a share of empty slots."""
    size, filled = len(marks), marks.count(MEMBER) + marks.count(REMOVED)
    return size >= SMALLEST and size.bit_count() == 1 and filled + marks.count(EMPTY) == size and filled * 5 < size * 3


def _replace_table(header: SetHeader, entries: list[int], fill: int, finger: int) -> None:
    """The references to the members pass from the old table to the new one."""
    old, new = header.table, _allocate(len(entries), POINTER)
    if not new:
        raise MemoryError
    (ctypes.c_ssize_t * len(entries)).from_address(new)[:] = [*entries]
    header.table, header.mask, header.fill, header.finger = new, len(entries) // 2 - 1, fill, finger
    if old != ctypes.addressof(header) + ctypes.sizeof(header):
        _free(old)
