"""Detects that a server refuses a client during the handshake, which libzmq reports only through its socket monitor.

The socket of a refused client never connects again and raises no error, so each client has a `HandshakeWatch` beside
its socket.
"""

from __future__ import annotations

import errno
import time
from collections.abc import Awaitable, Callable
from types import TracebackType
from typing import NamedTuple, NoReturn, Self, TypeVar
from uuid import uuid4

import trio
import zmq
from zmq.utils.monitor import parse_monitor_message

from gvm_stream.common.processes.event_loop import leaf_error
from gvm_stream.errors import StreamError
from gvm_stream.stream.protocol.zmq_trio import ZmqSocket

T = TypeVar("T")

FAILED = zmq.EVENT_HANDSHAKE_FAILED_AUTH | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
_WATCHED = FAILED | zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_CLOSED
_HUNG_UP = (errno.EPIPE, errno.ECONNRESET)


def monitor_of(socket: zmq.Socket[bytes], events: int) -> zmq.Socket[bytes]:
    """Return a socket that reports these events. pyzmq would name it after a descriptor, which a new socket may get
    while the monitor of a closed one still has that name."""
    return socket.get_monitor_socket(events, f"inproc://monitor-{uuid4()}")


class HandshakeFailure(NamedTuple):
    """Error messages for a failed handshake, one for each cause."""

    key: str
    """The server does not accept this client's key."""
    mechanism: str
    """One side has keys and the other has none."""
    hung_up: str
    """The server closes the connection, because it does not have the key that this client expects. Empty if a closed
    connection does not count as a refusal."""


class HandshakeWatch:
    """Watches whether the server refuses a client. It is not thread-safe, and must be closed before the context."""

    def __init__(self, socket: zmq.Socket[bytes], explanation: HandshakeFailure, timeout_s: float) -> None:
        """Create the watch before `socket` connects. A server that closes connections may just be ending, so this
        counts as a refusal only after `timeout_s`."""
        self._monitor = monitor_of(socket, _WATCHED)
        self._monitor.linger = 0
        self._explanation, self._timeout_s = explanation, timeout_s
        self._problem = ""
        self._hung_up_since: float | None = None

    def check(self) -> None:
        """Raise StreamError with the reason if the server has refused this client. Does not wait."""
        while self._monitor.poll(0):
            self._note(self._monitor.recv_multipart())
        if self._problem:
            raise StreamError(self._problem)

    async def unless_refused(self, wanted: Callable[[], Awaitable[T]]) -> T:
        """Return what `wanted()` returns, under trio. Raise StreamError as soon as the server refuses this client."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._wait_for_problem)
                result = await wanted()
                nursery.cancel_scope.cancel()
        except BaseExceptionGroup as group:  # the caller need not know of the nursery
            ours = leaf_error(group)
            if ours is None:
                raise
            raise ours from group
        return result

    async def _wait_for_problem(self) -> NoReturn:
        monitor = ZmqSocket(self._monitor)
        while not self._problem:
            self._note(await monitor.recv())
        raise StreamError(self._problem)

    def close(self) -> None:
        self._monitor.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, tb: TracebackType | None) -> None:
        self.close()

    def _note(self, frames: list[bytes]) -> None:
        message = parse_monitor_message(frames)
        event, value = message["event"], message["value"]
        if event == zmq.EVENT_HANDSHAKE_FAILED_AUTH:
            self._problem = self._explanation.key
        elif event == zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL:
            self._problem = self._explanation.mechanism
        elif event != zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL:  # connected, or nobody listens
            self._hung_up_since = None
        elif value in _HUNG_UP:
            now = time.monotonic()
            self._hung_up_since = self._hung_up_since or now
            if now - self._hung_up_since >= self._timeout_s:
                self._problem = self._explanation.hung_up
