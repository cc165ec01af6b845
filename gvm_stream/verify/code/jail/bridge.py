"""Connects the process of the tests with that of the program, so that each can call the other's objects.

Plain values are copied (`values.py`). Any other object stays where it is, and the other side gets a proxy for it
(`proxies.py`). A message is a line of JSON. While a side waits for a reply, it answers the other's requests, so
callbacks work.
"""

from __future__ import annotations

import _thread
import contextlib
import json
import os
import sys
from types import CodeType, FrameType, ModuleType, TracebackType

from . import proxies
from .values import Packer, Unpacker

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any, NoReturn

    from .values import Packed

INTERNALS = (CodeType, FrameType, ModuleType, TracebackType)
"""Objects through which a program could find the code of its tests."""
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
        self._talking = _thread.RLock()

    def serve(self, first: object) -> None:
        """Answer requests for ever. The handle 0 is that of `first`."""
        self._own[0] = first
        self._await_reply(())

    def call_first(self, *arguments: object) -> Any:
        return self._request("__call__", 0, arguments, ())

    def ask(self, operation: str, proxy: object, /, *arguments: object, **keywords: object) -> Any:
        """Have the other side apply an operation to the object behind a proxy."""
        return self._request(operation, self._handles[id(proxy)], arguments, tuple(keywords.items()))

    def _request(self, operation: str, handle: int, arguments: object, keywords: object) -> Any:
        with self._talking:
            packer = Packer(self)
            self._send("request", [operation, handle, packer.pack(arguments), packer.pack(keywords)], packer.table())
            return self._await_reply(packer.mutables)

    def _await_reply(self, mutables: Any) -> Any:
        while True:
            kind, content, table = self._receive()
            if kind == "request":
                self._answer(content, table)
                continue
            value = Unpacker(self, table, mutables).unpack(content)
            if kind == "raised":
                raise value
            return value

    def _answer(self, request: Packed, given: list[Packed]) -> None:
        operation, handle, arguments, keywords = request
        unpacker = Unpacker(self, given)
        try:
            if self._tests:
                proxies.require_public(operation, unpacker.unpack(arguments))
            function = proxies.operation(operation)
            result = function(self._own[handle], *unpacker.unpack(arguments), **dict(unpacker.unpack(keywords)))
            kind = "returned"
        except BaseException as error:
            kind, result = "raised", error
        packer = Packer(self, unpacker.mutables)
        content, table = packer.pack(result), packer.table()
        for number, row in enumerate(given):
            if table[number] == row:
                table[number] = None
        self._send(kind, content, table)

    def _send(self, kind: str, content: Packed, table: list[Packed]) -> None:
        line = _encode([kind, content, table, self._unannounced]).encode()
        self._unannounced = []
        try:
            self._outgoing.write(line + b"\n")
            self._outgoing.flush()
        except BrokenPipeError:
            self._ended()

    def _receive(self) -> tuple[str, Packed, list[Packed]]:
        line = self._incoming.readline()
        if not line.endswith(b"\n"):
            self._ended()
        kind, content, table, classes = json.loads(line.decode())
        for handle, name, bases, methods, resembles in classes:
            bases = tuple(map(self._unpack_class, bases))
            self._remember(handle, proxies.mirror(self, name, bases, methods, resembles))
        return kind, content, table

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

    def pack_object(self, value: object, packer: Packer) -> Packed:
        """Pack what is no plain value."""
        if not self.owns(value):
            return ["yours", self._handles[id(value)]]
        if isinstance(value, type):
            return self._pack_class(value)
        if isinstance(value, BaseException):
            members = packer.pack((value.args, tuple(vars(value).items()), _text(value)))
            return ["error", self._pack_class(type(value)), members]
        if self._tests and isinstance(value, INTERNALS):
            return None
        self._own[id(value)] = value
        return ["mine", id(value), self._announce(type(value))]

    def unpack_object(self, packed: Packed, unpacker: Unpacker) -> object:
        match packed:
            case ["mine", handle, cls]:
                if handle not in self._proxies:
                    self._remember(handle, object.__new__(self._proxies[cls]))
                return self._proxies[handle]
            case ["yours", handle]:
                return self._own[handle]
            case ["error", cls, members]:
                return proxies.error(self._unpack_class(cls), *unpacker.unpack(members))
        return self._unpack_class(packed)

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
