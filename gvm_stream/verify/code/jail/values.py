"""Copies plain values between the process of the tests and that of the program, as JSON.

Unlike a pickle, a message can only make instances of the classes that are named here or that both sides share, so a
program cannot smuggle behaviour into its tests. Numbers, texts and None may stand for themselves. Any other value is a
list that begins with its form. A value is described once, and from then on named by its number (`copies.py`).
"""

from __future__ import annotations

import itertools
import sys

from . import arrays
from .changes import splice
from .copies import Copies
from .mutables import ERROR, MUTABLE, RECORD
from .set_layout import arrange, layout_of

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Collection
    from typing import Any

    from .bridge import Bridge
    from .copies import Copy
    from .mutables import Kind, State

    Packed = Any

SCALARS = frozenset({type(None), bool, float, str})
LARGE = 1 << 64
"""Whole numbers from here on are sent in hexadecimal, for which Python has no limit."""
UNIQUE_INTEGERS = range(-5, 257)
"""Python has one object for each of these."""
FIRST_IDENTITIES, LATER_IDENTITIES = 5000, 4
"""Number of immutable values that keep their identity: at first, and from then on in each message. Further ones arrive
as equal values, which only `is` can tell. A number for each member of large data would take too long."""
MANY = 500
"""Number of members from which a message counts as large."""

IMMUTABLE: dict[str, Callable[[Any], tuple[object, ...]]] = {
    "builtins.complex": lambda value: (value.real, value.imag),
    "builtins.range": lambda value: (value.start, value.stop, value.step),
    "builtins.slice": lambda value: (value.start, value.stop, value.step),
    "datetime.date": lambda value: value.timetuple()[:3],
    "datetime.datetime": lambda value: (*value.timetuple()[:6], value.microsecond, value.tzinfo),
    "datetime.time": lambda value: (value.hour, value.minute, value.second, value.microsecond, value.tzinfo),
    "datetime.timedelta": lambda value: (value.days, value.seconds, value.microseconds),
    "datetime.timezone": lambda value: (value.utcoffset(None),),
    "decimal.Decimal": lambda value: (str(value),),
    "fractions.Fraction": lambda value: (value.numerator, value.denominator),
    "pathlib.PosixPath": lambda value: (str(value),),
}
"""For each class, the arguments with which it makes an equal value."""
COPIED = frozenset({*IMMUTABLE, *MUTABLE, "numpy.ndarray"})
CONSTANTS = {"Ellipsis": Ellipsis, "NotImplemented": NotImplemented}


def class_name(value: object) -> str:
    return f"{type(value).__module__.partition('.')[0]}.{type(value).__name__}"


def class_of(name: str) -> Any:
    module, _, name = name.partition(".")
    return getattr(__import__(module), name)


class Packer:
    """Packs the values that this process sends."""

    def __init__(self, bridge: Bridge, copies: Copies, *, tests: bool) -> None:
        self._bridge, self._copies, self._tests = bridge, copies, tests
        self._numbers = itertools.count(int(tests), 2)
        self._identities = FIRST_IDENTITIES
        self._descriptions: list[tuple[int, Packed]] = []
        self._unsent: list[Copy] = []
        """Mutable values whose state the next message has to tell."""

    def news(self, changed: list[Copy]) -> tuple[list[Packed], list[Packed]]:
        """Return the descriptions of the values that have got a number, and what is new in these and the `changed`."""
        self._unsent += changed
        changes = [self._change(copy) for copy in self._unsent]  # which grows meanwhile
        descriptions, self._descriptions, self._unsent = self._descriptions, [], []
        self._identities = max(self._identities, LATER_IDENTITIES)
        return descriptions, changes

    def _change(self, copy: Copy) -> Packed:
        assert copy.kind
        old, new = copy.state, copy.kind.read(copy.value)
        self._copies.set_state(copy, new)
        splices = map(splice, old, new) if old and copy.kind.ordered else [(0, None, part) for part in new]
        return copy.number, [(start, stop, self.pack_all(members)) for start, stop, members in splices]

    def pack_all(self, values: Collection[Any]) -> list[Packed]:
        if len(values) >= MANY:
            self._bridge.expect_delay()
        if len(values) <= self._identities:
            return [self.pack(value) for value in values]
        return [
            value if type(value) in SCALARS or (type(value) is int and -LARGE < value < LARGE) else self.pack(value)
            for value in values
        ]

    def pack(self, value: Any) -> Packed:
        cls = type(value)
        if value is None or cls is bool or (cls is int and value in UNIQUE_INTEGERS):
            return value
        if copy := self._copies.by_id.get(id(value)):
            return ["#", copy.number]
        if cls is list:
            return self._numbered(value, MUTABLE["builtins.list"][0], ["builtins.list", []])
        if not self._bridge.owns(value):
            return self._bridge.pack_object(value)
        if (packed := self._immutable(value)) is None:
            return self._mutable(value) or self._bridge.pack_object(value)
        if self._identities <= 0:
            return packed
        self._identities -= 1
        return self._numbered(value, None, packed)

    def _numbered(self, value: object, kind: Kind | None, description: Packed) -> Packed:
        copy = self._copies.add(next(self._numbers), value, kind)
        self._descriptions.append((copy.number, description))
        if kind:
            self._unsent.append(copy)
        return ["#", copy.number]

    def _immutable(self, value: Any) -> Packed | None:
        cls = type(value)
        if cls in SCALARS:
            return value
        if cls is int:
            return value if -LARGE < value < LARGE else ["int", hex(value)]
        if cls is tuple:
            return ["tuple", self.pack_all(value)]
        if cls is frozenset:
            return ["frozenset", self.pack_all(value), layout_of(value)]
        if cls is bytes:
            return ["bytes", value.hex()]
        if value is Ellipsis or value is NotImplemented:
            return ["constant", str(value)]
        name = class_name(value)
        if name in IMMUTABLE and cls is class_of(name):
            return [name, self.pack_all(IMMUTABLE[name](value))]
        if name.startswith("numpy.") and isinstance(value, sys.modules["numpy"].generic) and value.dtype.kind != "V":
            return ["numpy", value.dtype.str, value.tobytes().hex()]
        if cls.__name__ in self._bridge.shared_classes and hasattr(cls, "__members__"):
            return ["member", cls.__name__, self.pack(value.value)]
        if cls.__name__ in self._bridge.shared_classes and isinstance(value, tuple):
            return ["fields", cls.__name__, self.pack_all(value)]
        return None

    def _mutable(self, value: Any) -> Packed | None:
        cls, name = type(value), class_name(value)
        if name in MUTABLE and cls is class_of(name):
            kind, arguments = MUTABLE[name]
            return self._numbered(value, kind, [name, self.pack_all(arguments(value))])
        if name == "numpy.ndarray" and cls is class_of(name) and arrays.has_plain_members(value):
            return self._array(value)
        if isinstance(value, BaseException):
            return self._numbered(value, ERROR, ["error", self._bridge.pack_error(value)])
        if cls.__name__ in self._bridge.shared_classes and value.__new__ is object.__new__:
            return self._numbered(value, RECORD, ["record", cls.__name__])
        return None

    def _array(self, array: Any) -> Packed:
        shape, dtype = array.shape, array.dtype.str
        if array.flags.owndata:
            return self._numbered(array, arrays.WHOLE, ["whole array", shape, dtype, array.strides])
        base = arrays.owner(array)
        if base is None or not array.size or not self._may_send(base, array):
            return self._numbered(array, arrays.PART, ["part of an array", shape, dtype])
        layout = shape, dtype, arrays.offset(array, base), array.strides, array.flags.writeable
        return self._numbered(array, None, ["view", self.pack(base), layout])

    def _may_send(self, base: Any, view: Any) -> bool:
        """The rest of an array of the tests may hold the expected values."""
        if copy := self._copies.by_id.get(id(base)):
            return copy.kind is arrays.WHOLE
        return not self._tests or (view.nbytes == base.nbytes and view.flags.forc)


class Unpacker:
    """Unpacks the values that this process receives."""

    def __init__(self, bridge: Bridge, copies: Copies) -> None:
        self._bridge, self._copies = bridge, copies
        self._descriptions: dict[int, Packed] = {}
        """Values that are yet to be made. One may need another, as a view needs its base."""

    def apply(self, descriptions: list[Packed], changes: list[Packed]) -> None:
        """Make the new values, and change the mutable ones in place."""
        self._descriptions.update(descriptions)
        changed = [(self._copy(number), splices) for number, splices in changes]
        for copy, splices in sorted(changed, key=lambda change: change[0].kind.fill_order if change[0].kind else 0):
            if copy.kind is None:
                raise ValueError(f"a {type(copy.value).__name__} cannot be changed")
            state: State = [list(part) for part in copy.state] or [[] for _ in splices]
            for part, (start, stop, members) in zip(state, splices, strict=True):
                part[start:stop] = self.unpack_all(members)
            copy.kind.write(copy.value, state)
            self._copies.set_state(copy, copy.kind.read(copy.value))
        for number, _ in descriptions:  # not earlier, because a frozenset needs the hashes of its members
            self._copy(number)

    def _copy(self, number: int) -> Copy:
        return self._copies.by_number.get(number) or self._copies.add(
            number, *self._make(self._descriptions.pop(number))
        )

    def _make(self, description: Packed) -> tuple[object, Kind | None]:
        match description:
            case [name, arguments] if name in MUTABLE:
                return class_of(name)(*self.unpack_all(arguments)), MUTABLE[name][0]
            case ["record", name]:
                return object.__new__(self._bridge.shared_class(name)), RECORD
            case ["error", packed]:
                return self._bridge.unpack_error(packed), ERROR
            case ["whole array", shape, dtype, strides]:
                return arrays.new_array(shape, dtype, strides), arrays.WHOLE
            case ["part of an array", shape, dtype]:
                return arrays.new_array(shape, dtype, None), arrays.PART
            case ["view", ["#", number], layout] if self._copy(number).kind is arrays.WHOLE:
                return arrays.new_view(self._copy(number).value, *layout), None
        return self.unpack(description), None

    def unpack_all(self, members: list[Packed]) -> list[Any]:
        return [member if type(member) is not list else self.unpack(member) for member in members]

    def unpack(self, packed: Packed) -> Any:
        if type(packed) is not list:
            return packed
        match packed:
            case ["#", number]:
                return self._copy(number).value
            case ["tuple", members]:
                return tuple(self.unpack_all(members))
            case ["frozenset", members, layout]:
                members = self.unpack_all(members)
                return value if arrange(value := frozenset(members), members, layout) else frozenset(members)
            case ["int", digits]:
                return int(digits, 16)
            case ["bytes", digits]:
                return bytes.fromhex(digits)
            case ["constant", name]:
                return CONSTANTS[name]
            case ["numpy", dtype, digits]:
                numpy = __import__("numpy")
                return numpy.frombuffer(bytes.fromhex(digits), dtype)[0] if digits else numpy.dtype(dtype).type()
            case ["member", name, member]:
                return self._bridge.shared_class(name)(self.unpack(member))
            case ["fields", name, members]:
                return tuple.__new__(self._bridge.shared_class(name), self.unpack_all(members))
            case [name, arguments] if name in IMMUTABLE:
                return class_of(name)(*self.unpack_all(arguments))
        return self._bridge.unpack_object(packed)
