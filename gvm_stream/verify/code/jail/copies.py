"""The values of which both processes have a copy, each under a number that both know.

Only one process runs at a time. Before it hands over, it finds the copies that differ from their last known state, and
the other process changes its own in place. So the two behave as one value, whoever keeps it and for however long.

That search takes time for every copy. So a process now and then forgets those that it can no longer reach.
"""

from __future__ import annotations

import itertools
import sys
import weakref

from .changes import LONG, ContainerBatch
from .mutables import DEQUE, DICT, LIST, RECORD, SET

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable
    from typing import Any

    from .mutables import Kind, State

BATCH = 128
"""Number of values in a batch."""
MEMBERS_PER_VALUE = 50
"""Number of members that take as long to look at as a value does. Work is counted in values."""
REPEAT_SHARE = 0.01
"""The share of that work that is counted for a value which has been kept before."""
FIRST_WORK = 2000
"""The work before anything is forgotten. Until then even the `id` of a value that a process has dropped stays valid."""


class Copy:
    __slots__ = ("kind", "number", "state", "value")

    def __init__(self, number: int, value: Any, kind: Kind | None) -> None:
        """An immutable value has no `kind`. It has a number for the sake of `is`."""
        self.number, self.value, self.kind = number, value, kind
        self.state: State = []
        """The state that the other process knows."""


class Copies:
    def __init__(self) -> None:
        self.by_number: dict[int, Copy] = {}
        self.by_id: dict[int, Copy] = {}
        self._single: list[Copy] = []
        self._batches: list[tuple[ContainerBatch, list[Copy]]] = []
        """Each mutable value is in a batch, or else in `_single`."""
        self._batch_of: dict[int, ContainerBatch] = {}
        self._kept_work = self._new_work = 0.0
        """What a look at all values costs: at those that were kept when the last ones were forgotten, and at newer."""
        self._work_done = -float(FIRST_WORK)
        self._passed_again: set[int] = set()

    def add(self, number: int, value: object, kind: Kind | None) -> Copy:
        copy = self.by_number[number] = self.by_id[id(value)] = Copy(number, value, kind)
        self._new_work += 1
        if kind:
            self._single.append(copy)
        return copy

    def note_passed(self, number: int) -> None:
        """Keep a value for a while if the other process passes it again, since it would have to be copied anew."""
        if number in self.by_number:
            self._passed_again.add(number)

    def set_state(self, copy: Copy, state: State) -> None:
        if not copy.state:
            self._new_work += sum(map(len, state)) / MEMBERS_PER_VALUE
        copy.state = state
        if batch := self._batch_of.get(copy.number):  # or undoing the other side's change would look like no change
            batch.reset()

    def changed(self) -> list[Copy]:
        """Return the copies that differ from their state. Those that have none yet are not among them."""
        suspects = self._single + [
            copy for batch, copies in self._batches if batch.may_have_changed() for copy in copies
        ]
        return [
            copy for copy in suspects if copy.kind and copy.state and not copy.kind.has_state(copy.value, copy.state)
        ]

    def forget_unreachable(self) -> list[int]:
        """Forget the values that this process cannot use again, if that is worth its time. Return their numbers."""
        self._work_done += self._new_work + REPEAT_SHARE * self._kept_work
        if self._work_done <= 2 * (self._new_work + self._kept_work):
            return []
        self._batches, self._batch_of = [], {}  # they refer to the values
        unreachable = list(self.by_number.keys() - self._reachable())
        self._remove(unreachable)
        self._regroup()
        self._passed_again.clear()
        return unreachable

    def forget(self, numbers: list[int]) -> None:
        """Forget the values that the other process cannot use again."""
        self._remove(numbers)
        if len(numbers) >= len(self.by_number):  # otherwise they are passed over until the next regrouping
            self._regroup()

    def _remove(self, numbers: list[int]) -> None:
        for number in numbers:
            copy = self.by_number.pop(number)
            self.by_id.pop(id(copy.value), None)
            copy.value, copy.kind, copy.state = None, None, []

    def _reachable(self) -> set[int]:
        """Do what Python's collector does: a value is in use if it has more references than the copies explain."""
        contents = {copy.number: self._content(copy) for copy in self.by_number.values()}
        explained = dict.fromkeys(self.by_number, 2)  # that of its `Copy`, and the argument of `getrefcount`
        for number, content in contents.items():
            references = 2 if self.by_number[number].kind else 1  # a mutable value's state has one, too
            for member in content:
                explained[member] += references
        pending = [
            number
            for number, copy in self.by_number.items()
            if sys.getrefcount(copy.value) > explained[number] or weakref.getweakrefcount(copy.value)
        ]
        pending += self._passed_again & self.by_number.keys()
        reachable = set()
        while pending:
            if (number := pending.pop()) not in reachable:
                reachable.add(number)
                pending += contents[number]
        return reachable

    def _content(self, copy: Copy) -> list[int]:
        """Return the numbers of a value's members."""
        members: Iterable[object] = copy.value if type(copy.value) is tuple else itertools.chain(*copy.state)
        return [member.number for member in filter(None, map(self.by_id.get, map(id, members)))]

    def _regroup(self) -> None:
        mutable = [copy for copy in self.by_number.values() if copy.kind]
        members = sum(len(part) for copy in mutable for part in copy.state)
        self._kept_work, self._new_work, self._work_done = len(self.by_number) + members / MEMBERS_PER_VALUE, 0.0, 0.0
        self._single, self._batches, self._batch_of = [], [], {}
        group: list[Copy] = []
        for copy in mutable:
            (group if _fits_a_batch(copy) else self._single).append(copy)
            if len(group) == BATCH:
                self._add_batch(group)
                group = []
        self._single += group

    def _add_batch(self, group: list[Copy]) -> None:
        containers = [copy.value for copy in group if copy.kind is not RECORD]
        batch = ContainerBatch(containers, [copy.value for copy in group if copy.kind is RECORD])
        self._batches.append((batch, group))
        self._batch_of |= {copy.number: batch for copy in group}


def _fits_a_batch(copy: Copy) -> bool:
    if copy.kind is RECORD:
        return hasattr(copy.value, "__dict__") and not any(
            vars(cls).get("__slots__") for cls in type(copy.value).__mro__
        )
    return copy.kind in (LIST, DEQUE, SET, DICT) and len(copy.value) < LONG
