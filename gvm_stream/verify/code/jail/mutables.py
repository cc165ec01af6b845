"""The mutable values of which both processes keep a copy: how each kind is made, read and changed.

The state of a value is a list of parts, and a part is a list of members. A dict has two parts, its keys and its values.
"""

from __future__ import annotations

from .changes import common_start, differences, identical
from .set_layout import arrange, layout_of, summary

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

    State = list[list[Any]]


class Kind:
    ordered = False
    """Whether both copies have their members in the same order, so that a change can be told by its position."""
    fill_order = 0
    """Sets and dicts are filled last, because the hash of a member may depend on other values."""

    def read(self, value: Any) -> State:
        raise NotImplementedError

    def write(self, value: Any, state: State) -> None:
        raise NotImplementedError

    def has_state(self, value: Any, state: State) -> bool:
        return all(map(identical, self.read(value), state))


class ListKind(Kind):
    ordered = True

    def read(self, value: Any) -> State:
        return [list(value)]

    def write(self, value: Any, state: State) -> None:
        value[:] = state[0]

    def has_state(self, value: Any, state: State) -> bool:
        return identical(value, state[0])


class DequeKind(Kind):
    ordered = True

    def read(self, value: Any) -> State:
        return [list(value)]

    def write(self, value: Any, state: State) -> None:
        value.clear()
        value.extend(state[0])


class SetKind(Kind):
    fill_order = 1

    def read(self, value: Any) -> State:
        return [list(value), [layout_of(value)]]

    def write(self, value: Any, state: State) -> None:
        members, (layout,) = state
        value.clear()
        value.update(members)
        if not arrange(value, members, layout):
            value.clear()
            value.update(members)

    def has_state(self, value: Any, state: State) -> bool:
        members, (layout,) = state
        return identical(list(value), members) and layout.startswith(summary(value))


class DictKind(Kind):
    ordered = True
    fill_order = 1

    def read(self, value: Any) -> State:
        return [list(value), list(value.values())]

    def write(self, value: Any, state: State) -> None:
        """Keys stay in place where they can, since a loop may be running over them."""
        (old_keys, old_members), (keys, members) = self.read(value), state
        kept = common_start(old_keys, keys)
        for _ in old_keys[kept:]:
            value.popitem()
        replaced = () if identical(old_members[:kept], members[:kept]) else differences(old_members[:kept], members)
        for position in (*replaced, *range(kept, len(keys))):
            value[keys[position]] = members[position]


class BytesKind(Kind):
    """A bytearray, or an array of the module `array`."""

    def read(self, value: Any) -> State:
        return [[bytes(value)]]

    def write(self, value: Any, state: State) -> None:
        ((content,),) = state
        value[:] = content if isinstance(value, bytearray) else type(value)(value.typecode, content)

    def has_state(self, value: Any, state: State) -> bool:
        return self.read(value) == state


class RecordKind(Kind):
    """An instance of a class that both sides have, such as the node of a tree."""

    def read(self, value: Any) -> State:
        attributes = _attributes(value)
        return [list(attributes), list(attributes.values())]

    def write(self, value: Any, state: State) -> None:
        attributes = dict(zip(*state, strict=True))
        for name in _attributes(value).keys() - attributes.keys():
            object.__delattr__(value, name)
        for name, member in attributes.items():
            if _is_data(name):
                object.__setattr__(value, name, member)


class ErrorKind(RecordKind):
    def read(self, value: Any) -> State:
        return [*super().read(value), [value.args, value.__cause__]]

    def write(self, value: Any, state: State) -> None:
        super().write(value, state[:2])
        value.args, value.__cause__ = state[2]


LIST, DEQUE, SET, DICT = ListKind(), DequeKind(), SetKind(), DictKind()
BYTES, RECORD, ERROR = BytesKind(), RecordKind(), ErrorKind()
MUTABLE: dict[str, tuple[Kind, Callable[[Any], tuple[object, ...]]]] = {
    "array.array": (BYTES, lambda value: (value.typecode,)),
    "builtins.bytearray": (BYTES, lambda _: ()),
    "builtins.dict": (DICT, lambda _: ()),
    "builtins.list": (LIST, lambda _: ()),
    "builtins.set": (SET, lambda _: ()),
    "collections.Counter": (DICT, lambda _: ()),
    "collections.OrderedDict": (DICT, lambda _: ()),
    "collections.defaultdict": (DICT, lambda value: (value.default_factory,)),
    "collections.deque": (DEQUE, lambda value: ((), value.maxlen)),
}
"""For each class its kind, and the arguments with which it makes a value that is yet to be filled."""


def _attributes(record: object) -> dict[str, object]:
    state: Any = object.__getstate__(record)
    if isinstance(state, tuple):  # with slots
        state = {**(state[0] or {}), **state[1]}
    return {name: member for name, member in (state or {}).items() if _is_data(name)}


def _is_data(name: str) -> bool:
    """Libraries give a meaning to other names. One would tell numpy at which address to read."""
    return not name.startswith("__")
