"""Finds out what has changed in a container. Members are compared by identity, which calls none of their methods."""

from __future__ import annotations

import ctypes
import functools
import itertools
import operator

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable
    from typing import Any

LONG = 100
"""From this length on, comparing the memory of two lists is faster than comparing their members."""
POINTER = ctypes.sizeof(ctypes.c_void_p)
ITEMS_OFFSET = object.__basicsize__ + POINTER
"""Where a list has the address of its members: `ob_item` of CPython's `PyListObject`."""
_memcmp = ctypes.PyDLL(None).memcmp


def identical(first: list[Any], second: list[Any]) -> bool:
    if len(first) != len(second):
        return False
    if len(first) < LONG:
        return all(map(operator.is_, first, second))
    members = [ctypes.c_void_p.from_address(id(each) + ITEMS_OFFSET) for each in (first, second)]
    return not _memcmp(*members, ctypes.c_size_t(len(first) * POINTER))


def differences(first: Iterable[object], second: Iterable[object]) -> Iterable[int]:
    """Return the positions at which the members differ, up to the end of the shorter one."""
    return itertools.compress(itertools.count(), map(operator.is_not, first, second))


def common_start(first: list[Any], second: list[Any]) -> int:
    """Return the number of members with which both lists begin."""
    shorter = min(len(first), len(second))
    return shorter if identical(first[:shorter], second[:shorter]) else next(iter(differences(first, second)))


def splice(old: list[Any], new: list[Any]) -> tuple[int, int, list[Any]]:
    """Return start, stop and members such that `old[start:stop] = members` gives `new`."""
    start = common_start(old, new)
    end = common_start(old[start:][::-1], new[start:][::-1])
    return start, len(old) - end, new[start : len(new) - end]


class ContainerBatch:
    """Tells whether any of many containers has changed, much faster than a look at each."""

    def __init__(self, containers: list[Any], records: list[object]) -> None:
        """`records` are objects that keep all their attributes in `__dict__`."""
        self._containers, self._records = containers, records
        self._mappings = [each for each in containers if isinstance(each, dict)]
        self._last: tuple[list[int], list[object]] | None = None

    def may_have_changed(self) -> bool:
        """Return False only if all is as it was at the last call, and there has been no `reset` since."""
        last, self._last = self._last, self._read()
        return last is None or last[0] != self._last[0] or not identical(last[1], self._last[1])

    def reset(self) -> None:
        self._last = None

    def _read(self) -> tuple[list[int], list[object]]:
        attributes = list(map(vars, self._records))
        parts = [*self._containers, *attributes, *map(dict.values, self._mappings + attributes)]
        return list(map(len, parts)), functools.reduce(operator.iadd, parts, [])
