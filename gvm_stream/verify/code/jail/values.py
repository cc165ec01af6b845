"""Copies plain values between the process of the tests and that of the program, as JSON.

Unlike a pickle, a message can only make instances of the classes that are named here or that both sides share, so a
program cannot smuggle behaviour into its tests. Numbers, texts and None stand for themselves. Any other value is a list
that begins with its kind. Mutable values are numbered and described in a table, which keeps cycles and long chains
intact, and lets a reply say how the arguments of a call have changed.
"""

from __future__ import annotations

import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from typing import Any

    from .bridge import Bridge

    Packed = Any

SCALARS = frozenset({type(None), bool, float, str})
LARGE = 1 << 64
"""Whole numbers from here on are sent in hexadecimal, for which Python has no limit."""

IMMUTABLE: dict[str, Callable[[Any], tuple[object, ...]]] = {
    "builtins.complex": lambda value: (value.real, value.imag),
    "builtins.range": lambda value: (value.start, value.stop, value.step),
    "builtins.slice": lambda value: (value.start, value.stop, value.step),
    "array.array": lambda value: (value.typecode, tuple(value)),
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
MUTABLE: dict[str, Callable[[Any], tuple[object, ...]]] = {
    "builtins.bytearray": lambda _: (),
    "builtins.dict": lambda _: (),
    "builtins.list": lambda _: (),
    "builtins.set": lambda _: (),
    "collections.Counter": lambda _: (),
    "collections.OrderedDict": lambda _: (),
    "collections.defaultdict": lambda value: (value.default_factory,),
    "collections.deque": lambda value: ((), value.maxlen),
    "numpy.ndarray": lambda value: (value.shape, value.dtype.str),
}
"""For each class, the arguments with which it makes a value that is yet to be filled."""
RECORD = "record"
"""The kind of an instance of a class that both sides have, such as the node of a tree."""
CONSTANTS = {"Ellipsis": Ellipsis, "NotImplemented": NotImplemented}


def kind_of(value: object) -> str:
    return f"{type(value).__module__.partition('.')[0]}.{type(value).__name__}"


def class_of(kind: str) -> Any:
    module, _, name = kind.partition(".")
    return getattr(__import__(module), name)


def is_ndarray(value: object) -> bool:
    return kind_of(value) == "numpy.ndarray"


class Packer:
    """Packs the values of one message. For a reply, `known` are the mutable values of the request."""

    def __init__(self, bridge: Bridge, known: Iterable[object] = ()) -> None:
        self._bridge = bridge
        self.mutables = list(known)
        self._numbers = {id(value): number for number, value in enumerate(self.mutables)}

    def pack(self, value: Any) -> Packed:
        cls = type(value)
        if cls in SCALARS:
            return value
        if cls is int:
            return value if -LARGE < value < LARGE else ["int", hex(value)]
        if cls is tuple or cls is frozenset:
            return [cls.__name__, self._pack_all(value)]
        if cls is list or cls is dict or id(value) in self._numbers:
            return self._numbered(value)
        if cls is bytes:
            return ["bytes", value.hex()]
        if value is Ellipsis or value is NotImplemented:
            return ["constant", str(value)]
        if self._bridge.owns(value):
            return self._pack_instance(value)
        return self._bridge.pack_object(value, self)

    def _pack_instance(self, value: Any) -> Packed:
        kind, name = kind_of(value), type(value).__name__
        if kind in IMMUTABLE and type(value) is class_of(kind):
            return [kind, self._pack_all(IMMUTABLE[kind](value))]
        if kind in MUTABLE and type(value) is class_of(kind) and not (is_ndarray(value) and value.dtype.kind in "OV"):
            return self._numbered(value)
        if kind.startswith("numpy.") and isinstance(value, sys.modules["numpy"].generic) and value.dtype.kind != "V":
            return ["numpy", value.dtype.str, value.tobytes().hex()]
        if name in self._bridge.shared_classes and not isinstance(value, type | BaseException):
            if hasattr(type(value), "__members__"):
                return ["member", name, self.pack(value.value)]
            if isinstance(value, tuple):
                return ["fields", name, self._pack_all(value)]
            if value.__new__ is object.__new__:
                return self._numbered(value)
        return self._bridge.pack_object(value, self)

    def _pack_all(self, values: Iterable[Any]) -> list[Packed]:
        return [value if type(value) is int and -LARGE < value < LARGE else self.pack(value) for value in values]

    def _numbered(self, value: object) -> Packed:
        if id(value) not in self._numbers:
            self._numbers[id(value)] = len(self.mutables)
            self.mutables.append(value)
        return ["#", self._numbers[id(value)]]

    def table(self) -> list[Packed]:
        """Return the kind, the arguments and the members of each mutable value, and of all that these contain."""
        return [self._row(value) for value in self.mutables]  # which grows meanwhile

    def _row(self, value: Any) -> Packed:
        if type(value) is list:
            return ["builtins.list", [], self._pack_all(value)]
        kind = kind_of(value)
        if kind not in MUTABLE:
            return [RECORD, type(value).__name__, self._pack_pairs(_attributes(value))]
        arguments = self._pack_all(MUTABLE[kind](value))
        if is_ndarray(value):
            return [kind, arguments, [value.tobytes().hex()]]
        return [kind, arguments, self._pack_pairs(value) if isinstance(value, dict) else self._pack_all(value)]

    def _pack_pairs(self, mapping: dict[Any, Any]) -> list[Packed]:
        return self._pack_all([*mapping, *mapping.values()])


class Unpacker:
    """Unpacks the values of one message. For a reply, `known` are the mutable values of the request. They are changed
    in place, unless their row of the table is None."""

    def __init__(self, bridge: Bridge, table: list[Packed], known: Iterable[object] = ()) -> None:
        self._bridge = bridge
        self.mutables = list(known)
        self.mutables += [self._create(kind, arguments) for kind, arguments, _ in table[len(self.mutables) :]]
        changed = [(value, row) for value, row in zip(self.mutables, table, strict=True) if row]
        for value, (kind, _, members) in changed:  # first, because the hash of a record may need its attributes
            if kind == RECORD:
                self._fill_record(value, self._unpack_all(members))
        for value, (kind, _, members) in changed:
            if kind != RECORD:
                _fill(value, self._unpack_all(members))

    def unpack(self, packed: Packed) -> Any:
        if type(packed) is not list:
            return packed
        match packed:
            case ["#", number]:
                return self.mutables[number]
            case ["tuple", members]:
                return tuple(self._unpack_all(members))
            case ["frozenset", members]:
                return frozenset(self._unpack_all(members))
            case ["int", digits]:
                return int(digits, 16)
            case ["bytes", digits]:
                return bytes.fromhex(digits)
            case ["constant", name]:
                return CONSTANTS[name]
            case ["numpy", dtype, digits]:
                numpy = __import__("numpy")
                return numpy.frombuffer(bytes.fromhex(digits), dtype)[0] if digits else numpy.dtype(dtype).type()
            case ["member", name, value]:
                return self._bridge.shared_class(name)(self.unpack(value))
            case ["fields", name, members]:
                return tuple.__new__(self._bridge.shared_class(name), self._unpack_all(members))
            case [kind, arguments] if kind in IMMUTABLE:
                return class_of(kind)(*self._unpack_all(arguments))
        return self._bridge.unpack_object(packed, self)

    def _unpack_all(self, members: list[Packed]) -> list[Any]:
        return [member if type(member) is not list else self.unpack(member) for member in members]

    def _create(self, kind: str, arguments: Packed) -> object:
        if kind == "builtins.list":
            return []
        if kind == RECORD:
            return object.__new__(self._bridge.shared_class(arguments))
        if kind not in MUTABLE:
            raise ValueError(f"a {kind} cannot be copied")
        if kind == "numpy.ndarray":
            shape, dtype = self._unpack_all(arguments)
            return __import__("numpy").zeros(shape, dtype)
        return class_of(kind)(*self._unpack_all(arguments))

    def _fill_record(self, record: object, members: list[Any]) -> None:
        if type(record).__name__ not in self._bridge.shared_classes:
            raise ValueError(f"a {type(record).__name__} has no attributes to copy")
        getattr(record, "__dict__", {}).clear()
        for name, value in _pairs(members):
            if not name.startswith("__"):
                object.__setattr__(record, name, value)


def _fill(container: Any, members: list[Any]) -> None:
    if isinstance(container, list | bytearray):
        container[:] = members
    elif is_ndarray(container):
        flat = sys.modules["numpy"].frombuffer(bytes.fromhex(members[0]), container.dtype)
        container[...] = flat.reshape(container.shape)
    elif isinstance(container, dict):
        container.clear()
        for key, value in _pairs(members):
            container[key] = value
    else:
        container.clear()
        (container.update if isinstance(container, set) else container.extend)(members)


def _pairs(members: list[Any]) -> Iterable[tuple[Any, Any]]:
    half = len(members) // 2
    return zip(members[:half], members[half:], strict=True)


def _attributes(record: object) -> dict[str, object]:
    state: Any = object.__getstate__(record)
    if isinstance(state, tuple):  # with slots
        return {**(state[0] or {}), **state[1]}
    return state or {}
