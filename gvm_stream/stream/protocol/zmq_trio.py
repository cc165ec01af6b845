"""Access to a ZeroMQ socket from trio.

libzmq offers a single file descriptor (ZMQ_FD) that becomes *readable* when the socket's state may have changed, also
when the socket can send again. It is edge-triggered: any call on the socket can consume the edge, including a send made
by another task. This module therefore follows three rules:

1. A task waits on the descriptor only after it has read EVENTS and has not found the event that it needs.
2. Trio lets only one task wait on a descriptor, so the first waiting task (the leader) waits on it and the others park.
3. After every operation, also a failed one, a waiting task whose event is already there is woken (`_wake_sleepers`).

Operations are cancellation-safe: a message is either still in the socket or returned to the caller, never lost.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from types import TracebackType
from typing import Self, TypeVar, final

import trio
import zmq

Frames = list[bytes]
Request = tuple[bytes, list[memoryview]]
"""Identity of the sender, and the frames of its message as views, so that nothing is copied."""

T = TypeVar("T")

# Plain integers, because pyzmq's own `send_multipart` and `recv_multipart` create enumeration members for every frame,
# which takes longer than sending the frame.
_NOW = int(zmq.DONTWAIT)
_NOW_AND_MORE = int(zmq.DONTWAIT | zmq.SNDMORE)
_ZERO_COPY_BYTES = 64 * 2**10


@final
class ZmqSocket:
    """Wraps and owns a plain `zmq.Socket`. Its methods may be called only in the trio thread that created it."""

    def __init__(self, socket: zmq.Socket[bytes], admits: Callable[[zmq.Frame], bool] | None = None) -> None:
        """A ROUTER drops every message for whose identity frame `admits` returns False."""
        if socket.linger == -1:
            raise ValueError("set socket.linger first: the default (-1) makes context.term() wait forever")
        self._socket, self._admits = socket, admits
        self._fd = socket.fileno()
        self._parked = trio.lowlevel.ParkingLot()
        self._leader: trio.CancelScope | None = None
        self._wanted = 0  # events that the waiting tasks need

    @property
    def raw(self) -> zmq.Socket[bytes]:
        """The plain socket, for its options and addresses. Messages must go through the methods of this class."""
        return self._socket

    async def recv(self) -> Frames:
        return (await self.recv_batch(1))[0]

    async def recv_batch(self, limit: int) -> list[Frames]:
        """Wait for a message, then return up to `limit` that have arrived, with one checkpoint for all."""
        return await self._take(limit, self._receive_into)

    async def recv_requests(self, limit: int) -> list[Request]:
        """Receive like `recv_batch` on a ROUTER, and return each message with the identity of its sender."""
        return await self._take(limit, self._request_into)

    async def _take(self, limit: int, receive_into: Callable[[list[T]], None]) -> list[T]:
        await trio.lowlevel.checkpoint()
        batch: list[T] = []
        while not batch:
            try:
                for _ in range(limit):
                    receive_into(batch)
            except zmq.Again:
                if not batch:
                    await self._wait_for(zmq.POLLIN)
            else:
                if not batch:  # all were refused; a flood must not block the other tasks
                    await trio.lowlevel.checkpoint()
        self._wake_sleepers()
        return batch

    def _receive_into(self, batch: list[Frames]) -> None:
        if self._admits is None:
            batch.append(self._socket.recv_multipart(zmq.DONTWAIT))
            return
        identity = self._socket.recv(zmq.DONTWAIT, copy=False)  # only a Frame has the key of its sender
        content = self._socket.recv_multipart(zmq.DONTWAIT)
        if self._admits(identity):
            batch.append([identity.bytes, *content])

    def _request_into(self, batch: list[Request]) -> None:
        socket, admits = self._socket, self._admits
        admitted = True
        if admits is None:
            identity = socket.recv(_NOW)
        else:
            first = socket.recv(_NOW, copy=False)
            identity, admitted = first.bytes, admits(first)
        frame = socket.recv(_NOW, copy=False)
        content = [frame.buffer]
        while frame.more:
            frame = socket.recv(_NOW, copy=False)
            content.append(frame.buffer)
        if admitted:
            batch.append((identity, content))

    async def send(self, frames: Iterable[bytes]) -> None:
        """Queue one message. Wait while the high-water mark is reached, which is the backpressure on the sender."""
        await trio.lowlevel.checkpoint()
        parts = list(frames)
        while True:
            try:
                self._socket.send_multipart(parts, zmq.DONTWAIT)
            except zmq.Again:
                await self._wait_for(zmq.POLLOUT)
                continue
            self._wake_sleepers()
            return

    def try_send(self, frames: Sequence[bytes]) -> bool:
        """Queue one message without waiting. Return False if the peer is gone or does not read.

        This is for ROUTER sockets, on which `send` cannot wait because POLLOUT says nothing about a single peer.
        """
        return not self.try_send_all([frames])

    def try_send_all(self, messages: Iterable[Sequence[bytes]]) -> list[bytes]:
        """Queue many messages without waiting. Return the identities of the peers that could not be reached."""
        unsent = []
        for *parts, last in messages:
            try:
                for part in parts:
                    self._socket.send(part, _NOW_AND_MORE, copy=len(part) < _ZERO_COPY_BYTES)
                self._socket.send(last, _NOW, copy=len(last) < _ZERO_COPY_BYTES)
            except zmq.ZMQError as error:
                if error.errno not in (zmq.EAGAIN, zmq.EHOSTUNREACH):
                    raise
                unsent.append(parts[0])
        self._wake_sleepers()
        return unsent

    async def _wait_for(self, event: int) -> None:
        while not self._events() & event:
            self._wanted |= event
            if self._leader is not None:
                self._wake_sleepers()
                await self._parked.park()
                continue
            try:
                with trio.CancelScope() as self._leader:
                    await trio.lowlevel.wait_readable(self._fd)
            finally:
                self._leader, self._wanted = None, 0
                self._parked.unpark_all()

    def _events(self) -> int:
        return int(self._socket.getsockopt(zmq.EVENTS))

    def _wake_sleepers(self) -> None:
        if self._leader is not None and self._events() & self._wanted:
            self._leader.cancel()

    def close(self) -> None:
        """Close the socket. A task that is still waiting for it gets `trio.ClosedResourceError`."""
        if not self._socket.closed:
            trio.lowlevel.notify_closing(self._fd)
            self._socket.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, tb: TracebackType | None) -> None:
        self.close()
