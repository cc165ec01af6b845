"""Connects the process of the tests with that of the program, so that each can call the other's objects.

Plain values are copied (`values.py`), and every message says how the copies have changed (`copies.py`). Any other
object stays where it is, and the other side gets a proxy for it (`proxies.py`). A message is a line of JSON. While a
side waits for a reply, it answers the other's requests, so callbacks work.
"""

from __future__ import annotations

import _thread
import contextlib
import json
import os
import sys
from types import CodeType, FrameType, ModuleType, TracebackType

from . import precision, proxies
from .bridge_clock import BridgeClock
from .copies import Copies
from .values import Packer, Unpacker

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any, NoReturn

    from .values import Packed

INTERNALS = (CodeType, FrameType, ModuleType, TracebackType)
"""Objects through which a program could find the code of its tests."""
DELAY = b"\n"
"""The line with which the program's side announces a large message."""
_encode = json.JSONEncoder(check_circular=False, separators=(",", ":")).encode


class Bridge:
    def __init__(self, incoming: int, outgoing: int, ended: Callable[[], NoReturn], *, tests: bool) -> None:
        """`ended` is called when the other process has ended. The side of the `tests` keeps its internals to itself."""
        self._incoming, self._outgoing = os.fdopen(incoming, "rb"), os.fdopen(outgoing, "wb")
        self._ended, self._tests = ended, tests
        self.shared_classes: list[str] = []
        """Names of the classes that both sides define. Their instances are copied."""
        self._scope: dict[str, Any] = {}
        self._own: dict[int, object] = {}
        """Objects that the other side has proxies for, by handle, which is their id."""
        self._unannounced: list[Packed] = []
        """Classes among these that the next message has to describe."""
        self._proxies: dict[int, Any] = {}
        self._handles: dict[int, int] = {}
        """The handle of each proxy, by its id."""
        self._added: set[tuple[int, str]] = set()
        """The attributes that the other side has added to objects of this one, each with the object's handle."""
        self._talking = _thread.RLock()
        self._copies = Copies()
        self._packer, self._unpacker = Packer(self, self._copies, tests=tests), Unpacker(self, self._copies)
        self._unsettled = False
        """Whether a side is in the middle of changing its copies. It may have to ask for the hash of a proxy then, and
        such messages leave the other copies alone."""
        self.before_handover: Callable[[], None] = lambda: None
        """Called before the other side gets to run. It may make requests."""
        self._clock = BridgeClock(reports=tests)
        self._precision = precision.DEFAULT

    def serve(self, first: object) -> None:
        """Answer requests for ever. The handle 0 is that of `first`."""
        self._own[0] = first
        self._await_reply()

    def call_first(self, *arguments: object) -> Any:
        return self._request("__call__", 0, arguments, {})

    def exchange_changes(self) -> None:
        self._request("nothing", 0, (), {})

    def ask(self, operation: str, proxy: object, /, *arguments: object, **keywords: object) -> Any:
        """Have the other side apply an operation to the object behind a proxy."""
        return self._request(operation, self._handles[id(proxy)], arguments, keywords)

    def _request(self, operation: str, handle: int, arguments: tuple[object, ...], keywords: dict[str, object]) -> Any:
        with self._talking:
            was_running = self._clock.switch(True)
            try:
                self._prepare_handover()
                values = [self._packer.pack(value) for value in (*arguments, *keywords.values())]
                self._send(["request", operation, handle, list(keywords), self._unsettled], values)
                return self._await_reply()
            finally:
                self._clock.switch(was_running)

    def _prepare_handover(self) -> None:
        if not self._unsettled:
            self.before_handover()

    def _await_reply(self) -> Any:
        while True:
            match self._receive():
                case ["returned"], [value]:
                    return value
                case ["raised"], [error]:
                    raise error
                case ["request", operation, handle, keywords, unsettled], values:
                    before, self._unsettled = self._unsettled, self._unsettled or unsettled
                    self._send(*self._answer(operation, handle, keywords, values))
                    self._unsettled = before

    def _answer(self, operation: str, handle: int, keywords: list[str], values: list[Any]) -> tuple[Packed, Packed]:
        """Empties `values`, so that those which the operation has not kept can be forgotten."""
        try:
            named = {name: values.pop() for name in reversed(keywords)}
            if self._tests:
                proxies.require_public(operation, self._own[handle], values, self._added)
            self._clock.switch(False)
            try:
                result = proxies.operation(operation)(self._own[handle], *values, **dict(reversed(named.items())))
            finally:
                self._clock.switch(True)
                self._prepare_handover()
        except BaseException as error:
            return ["raised"], [self._packer.pack(error)]
        finally:
            values.clear()
        return ["returned"], [self._packer.pack(result)]

    def _send(self, heading: Packed, values: list[Packed]) -> None:
        news = self._packer.news([] if self._unsettled else self._copies.changed())
        forgotten = [] if self._unsettled else self._copies.forget_unreachable()
        line = _encode([heading, values, news, forgotten, self._unannounced, precision.current()]).encode()
        self._unannounced = []
        self._clock.set_delayed(False)
        self._write(line + b"\n")

    def expect_delay(self) -> None:
        """Note that the next message is large, so that a limit on time may be reached while it is packed."""
        if not (self._tests or self._clock.delayed):
            self._write(DELAY)
        self._clock.set_delayed(True)

    def _write(self, line: bytes) -> None:
        try:
            self._outgoing.write(line)
            self._outgoing.flush()
        except BrokenPipeError:
            self._ended()

    def _receive(self) -> tuple[Packed, list[Any]]:
        while (line := self._incoming.readline()) == DELAY:
            self._clock.set_delayed(True)
        if not line.endswith(b"\n"):
            self._ended()
        heading, packed, news, forgotten, classes, setting = json.loads(line.decode())
        if self._tests and setting != self._precision:
            precision.adopt(setting)
            self._precision = setting
        for value in packed:
            match value:
                case ["#", number]:
                    self._copies.note_passed(number)
        for handle, name, bases, methods, resembles in classes:
            bases = tuple(map(self._unpack_class, bases))
            self._remember(handle, proxies.mirror(self, name, bases, methods, resembles))
        before, self._unsettled = self._unsettled, True
        try:
            self._unpacker.apply(*news)
            values = self._unpacker.unpack_all(packed)
        finally:
            self._unsettled = before
        if forgotten:
            self._copies.forget(forgotten)
        self._clock.set_delayed(False)
        return heading, values

    def owns(self, value: object) -> bool:
        """Return whether a value is of this side, and no proxy."""
        return id(value) not in self._handles

    def share(self, classes: list[str], scope: dict[str, Any]) -> None:
        """Name the classes that both sides define, and the scope that has those of this side."""
        self.shared_classes, self._scope = classes, scope

    def shared_class(self, name: str) -> Any:
        if name not in self.shared_classes:
            raise ValueError(f"the class {name} is not shared")
        return self._scope[name]

    def pack_object(self, value: object) -> Packed:
        """Pack what is no plain value."""
        if not self.owns(value):
            return ["yours", self._handles[id(value)]]
        if isinstance(value, type):
            return self._pack_class(value)
        if self._tests and isinstance(value, INTERNALS):
            return None
        self._own[id(value)] = value
        return ["mine", id(value), self._announce(type(value))]

    def unpack_object(self, packed: Packed) -> object:
        match packed:
            case ["mine", handle, cls]:
                if handle not in self._proxies:
                    self._remember(handle, object.__new__(self._proxies[cls]))
                return self._proxies[handle]
            case ["yours", handle]:
                return self._own[handle]
        return self._unpack_class(packed)

    def pack_error(self, error: BaseException) -> Packed:
        arguments = (error.message, error.exceptions) if isinstance(error, BaseExceptionGroup) else error.args
        return self._pack_class(type(error)), self._packer.pack_all(arguments), _text(error)

    def unpack_error(self, packed: Packed) -> object:
        cls, arguments, text = packed
        return proxies.error(self._unpack_class(cls), self._unpacker.unpack_all(arguments), text)

    def _pack_class(self, cls: type) -> Packed:
        if not self.owns(cls):
            return ["yours", self._handles[id(cls)]]
        if cls.__name__ in self.shared_classes:
            return ["shared class", cls.__name__]
        if proxies.is_standard(cls):
            return ["standard class", cls.__module__, cls.__name__]
        return ["class", self._announce(cls)]

    def _unpack_class(self, packed: Packed) -> Any:
        match packed:
            case ["class", handle]:
                return self._proxies[handle]
            case ["yours", handle]:
                return self._own[handle]
            case ["shared class", name]:
                return self.shared_class(name)
            case ["standard class", module, name] if proxies.is_standard_module(module):
                __import__(module)
                if proxies.is_standard(cls := getattr(sys.modules[module], name)):
                    return cls
        raise ValueError(f"{packed!r:.80} is not a value")

    def _announce(self, cls: type) -> int:
        """Have the other side make a mirror of a class. Return its handle."""
        if id(cls) not in self._own:
            is_error = issubclass(cls, BaseException)
            parents = [base for base in cls.__bases__ if issubclass(base, BaseException) == is_error]
            if is_error:
                bases = [self._pack_class(base) for base in parents]
            else:
                bases = [["class", self._announce(base)] for base in parents if base is not object]
            self._own[id(cls)] = cls
            self._unannounced.append([id(cls), cls.__name__, bases, *proxies.describe(cls)])
        return id(cls)

    def _remember(self, handle: int, proxy: object) -> None:
        if handle in self._proxies:
            raise ValueError(f"the handle {handle} is taken")
        self._proxies[handle] = proxy
        self._handles[id(proxy)] = handle


def _text(error: BaseException) -> str:
    with contextlib.suppress(Exception):
        return str(error)
    return ""
