"""Stand-ins for the objects and classes of the other process. Most operations on them are passed on to it.

Comparisons are not, because the program would see the expected value and could agree with it. An object is compared
with a value of the tests by its plain value, such as the tuple in a named tuple, and without one it equals nothing. The
same holds for subtraction, with which tests measure a distance. Only two objects of the program are compared by it.
"""

from __future__ import annotations

import builtins
import collections
import collections.abc
import contextlib
import operator
import sys
import types

from .values import COPIED

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

    from .bridge import Bridge

_ARITHMETIC = "add mul matmul truediv floordiv mod divmod pow lshift rshift and or xor"
_OTHERS = (
    "call len iter next reversed getitem setitem delitem bool str repr format bytes fspath int float complex index "
    "round abs neg pos invert enter exit isub"
)
PASSED_ON = frozenset(
    {f"__{side}{name}__" for name in _ARITHMETIC.split() for side in ("", "r", "i")}
    | {f"__{name}__" for name in _OTHERS.split()}
)
COMPARISONS = frozenset({"__eq__", "__lt__", "__le__", "__gt__", "__ge__", "__sub__"})
SPECIAL = PASSED_ON | COMPARISONS | {"__contains__", "__hash__"}
READABLE = frozenset({"__name__", "__qualname__", "__doc__", "__dict__", "__wrapped__", "__annotations__"})
"""Other names with two underscores stay local. Libraries look for some, such as numpy for the address of an array."""
BUILT_IN: dict[str, Any] = {
    cls.__name__: cls for cls in (int, float, complex, str, bytes, tuple, list, set, frozenset, dict, collections.deque)
}
RESEMBLED = BUILT_IN | {
    cls.__name__: cls for cls in (types.FunctionType, types.GeneratorType, types.ModuleType, map, filter, zip)
}
"""A proxy is an instance of such a class if its object is."""


def operation(name: str) -> Callable[..., Any]:
    """Return the function that does what a proxy of the other side has asked for."""
    if name == "__call__":
        return operator.call
    if name in SPECIAL:
        return lambda target, *arguments: getattr(type(target), name)(target, *arguments)
    if name in ("copy", "deepcopy"):
        return getattr(__import__("copy"), name)  # type: ignore[no-any-return]
    return _NAMED[name]


def require_public(name: str, target: object, arguments: list[Any], added: set[tuple[int, str]]) -> None:
    """Raise AttributeError if an operation reaches for a private attribute, as `__globals__` is. The program may have
    private attributes of its own, which are noted in `added`."""
    if name not in ("getattr", "setattr", "delattr"):
        return
    attribute = arguments[0]
    if type(attribute) is not str:
        raise AttributeError(attribute)
    if name == "setattr" and not attribute.startswith("__") and not hasattr(target, attribute):
        added.add((id(target), attribute))
    if attribute.startswith("_") and attribute not in ("__name__", "__doc__") and (id(target), attribute) not in added:
        raise AttributeError(attribute)


def plain_value(value: Any) -> object:
    """Return the built-in value that an object stands for, or None if there is none."""
    for cls in BUILT_IN.values():
        if isinstance(value, cls):
            return str.__str__(value) if cls is str else cls(value)
    if isinstance(value, collections.abc.Mapping):
        return dict(value)
    if isinstance(value, collections.abc.Set):
        return set(value)
    if isinstance(value, collections.UserList | collections.UserString):
        return value.data
    if (numpy := sys.modules.get("numpy")) and isinstance(value, numpy.ndarray):
        return value.tolist() if value.dtype.kind in "OV" else numpy.asarray(value)
    if (sympy := sys.modules.get("sympy")) and isinstance(value, sympy.Float):
        return float(value)
    if (numbers := sys.modules.get("numbers")) and isinstance(value, numbers.Rational):
        return __import__("fractions").Fraction(int(value.numerator), int(value.denominator))
    return float(value) if numbers and isinstance(value, numbers.Real) else None


_NAMED: dict[str, Callable[..., Any]] = {
    "getattr": getattr,
    "setattr": setattr,
    "delattr": delattr,
    "plain": plain_value,
    "nothing": lambda _: None,
}


def is_standard_module(module: str) -> bool:
    """The errors of unittest are not, since it takes some of them for a test that has passed."""
    package = module.partition(".")[0]
    return package != "unittest" and (package in sys.stdlib_module_names or package == "numpy")


def is_standard(cls: object) -> bool:
    """Return whether a class may be sent by its name: a built-in one, that of a plain value, or a library's error."""
    if not isinstance(cls, type) or not is_standard_module(cls.__module__):
        return False
    found: object = getattr(sys.modules.get(cls.__module__), cls.__name__, None)
    if found is not cls:
        return False
    kind = f"{cls.__module__}.{cls.__name__}"
    return cls.__module__ == builtins.__name__ or issubclass(cls, BaseException) or kind in COPIED


def describe(cls: type) -> tuple[list[str], str]:
    """Return the special methods that a mirror of a class needs, and the name of the class that it resembles."""
    methods = {name for base in cls.__mro__ for name in SPECIAL.intersection(vars(base))}
    return sorted(methods), next((name for name, known in RESEMBLED.items() if issubclass(cls, known)), "")


def mirror(bridge: Bridge, name: str, bases: tuple[Any, ...], methods: list[str], resembles: str) -> type:
    """Return a class that stands for one of the other side. Its instances are proxies, or copies if they are errors."""
    if bases and all(issubclass(base, BaseException) for base in bases):
        return type(name, bases, {"__str__": lambda self: vars(self).get("__text__") or BaseException.__str__(self)})
    members: dict[str, object] = {method: _passed_on(method) for method in PASSED_ON.intersection(methods)}
    if "__contains__" in methods:
        members["__contains__"] = _contains
    if resembles:
        members["__class__"] = RESEMBLED[resembles]
    parents = tuple(base for base in bases if isinstance(base, Mirror)) or (Proxy,)
    return Mirror(name, parents, {**members, "__slots__": (), "__bridge__": bridge})


def error(cls: type, arguments: list[object], text: str) -> object:
    """Return the copy of an exception, as yet without its attributes."""
    if not issubclass(cls, BaseException):
        raise TypeError(f"{cls.__name__} is not an exception")
    copy = cls.__new__(cls, *arguments)
    with contextlib.suppress(Exception):  # some built-in ones keep their details outside their attributes
        cls.__init__(copy, *arguments)
    vars(copy)["__text__"] = text
    return copy


def _ask(name: str, proxy: Any, /, *arguments: object, **keywords: object) -> Any:
    return proxy.__bridge__.ask(name, proxy, *arguments, **keywords)


def _passed_on(name: str) -> Callable[..., Any]:
    return lambda self, /, *arguments, **keywords: _ask(name, self, *arguments, **keywords)


def _attribute(proxy: object, name: str) -> object:
    if name.startswith("__") and name.endswith("__") and name not in READABLE:
        raise AttributeError(name)
    return _ask("getattr", proxy, name)


def _is_proxy(value: object) -> bool:
    return isinstance(type(value), Mirror)


def _plain(proxy: object) -> Any:
    value = _ask("plain", proxy)
    return None if _is_proxy(value) else value


def _agrees_with_anything(name: str, proxy: object) -> bool:
    with contextlib.suppress(Exception):
        answer = _ask(name, proxy, object())
        return answer is not NotImplemented and bool(answer)
    return False


def _contains(proxy: object, member: object) -> bool:
    if (plain := _plain(proxy)) is not None:
        return member in plain
    return bool(_ask("__contains__", proxy, member)) and not _agrees_with_anything("__contains__", proxy)


def _comparison(name: str) -> Callable[[Any, Any], Any]:
    def compare(proxy: object, other: object) -> object:
        if not _is_proxy(other):
            plain = _plain(proxy)
            return NotImplemented if plain is None else getattr(operator, name)(plain, other)
        answer = _ask(name, proxy, other)
        return NotImplemented if answer and name == "__eq__" and _agrees_with_anything(name, proxy) else answer

    return compare


class Mirror(type):
    """The class of the mirrors of classes."""

    __call__ = _passed_on("__call__")
    __iter__ = _passed_on("__iter__")  # as for an enum
    __getitem__ = _passed_on("__getitem__")
    __getattr__ = _attribute
    __setattr__ = _passed_on("setattr")
    __delattr__ = _passed_on("delattr")


class Proxy:
    __slots__ = ()
    __getattr__ = _attribute
    __setattr__ = _passed_on("setattr")
    __delattr__ = _passed_on("delattr")
    __eq__ = _comparison("__eq__")
    __lt__ = _comparison("__lt__")
    __le__ = _comparison("__le__")
    __gt__ = _comparison("__gt__")
    __ge__ = _comparison("__ge__")
    __sub__ = _comparison("__sub__")
    __copy__ = _passed_on("copy")

    def __deepcopy__(self, _: object) -> object:
        return _ask("deepcopy", self)

    def __rsub__(self, other: Any) -> object:
        plain = _plain(self)
        return NotImplemented if plain is None else other - plain

    def __hash__(self) -> int:
        plain = _plain(self)
        return int(_ask("__hash__", self)) if plain is None else hash(plain)
