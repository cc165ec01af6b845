"""A peer's connection to the allocator under trio, with handshake, heartbeats and detection of a silent allocator."""

from __future__ import annotations

import logging
import math
import time
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial

import trio
from msgspec import structs

from gvm_stream.common.processes.deadline import until
from gvm_stream.config import StreamSection
from gvm_stream.errors import RefusedError, StreamError, WireError
from gvm_stream.stream.metrics.health import PATIENCE_S
from gvm_stream.stream.protocol.codec import decode_to_peer, encode
from gvm_stream.stream.protocol.handshake import HandshakeWatch
from gvm_stream.stream.protocol.local_address import located
from gvm_stream.stream.protocol.membership import Membership
from gvm_stream.stream.protocol.messages import (
    PROTOCOL,
    Alive,
    Heartbeat,
    Hello,
    Refused,
    Role,
    Status,
    StatusRequest,
    Stop,
    ToAllocator,
    ToPeer,
    Unknown,
    Welcome,
)
from gvm_stream.stream.protocol.sockets import LINGER_MS, open_dealer
from gvm_stream.stream.protocol.waiting import AllocatorWait
from gvm_stream.stream.protocol.zmq_trio import Frames, ZmqSocket

log = logging.getLogger(__name__)

BATCH = 64
"""Greatest number of messages taken from the socket at a time."""


def new_epoch() -> int:
    """Return a number that is greater for every later start of a process."""
    return time.time_ns()


def identity_of(role: Role, name: str, epoch: int) -> bytes:
    return f"{role}/{name}/{epoch:x}".encode()


class Link:
    """A connection to the allocator after a successful handshake. It stays usable when the allocator is restarted,
    and belongs to one trio task tree."""

    def __init__(
        self,
        socket: ZmqSocket,
        watch: HandshakeWatch,
        hello: Hello,
        welcome: Welcome,
        stream: StreamSection,
        membership: Membership | None = None,
    ) -> None:
        self._socket, self._watch, self._hello, self.welcome, self._stream = socket, watch, hello, welcome, stream
        self._membership = membership
        self._alive = Alive()
        """The allocator's last heartbeat."""
        self.stop: Stop | None = None
        """The message that has ended the run, once it has been received."""
        self._received: deque[Frames] = deque()
        self._greeted_at = -math.inf
        """Time of the last unanswered hello; -inf if there is none."""
        self.in_flight: Callable[[], dict[int, int]] = dict
        """Returns the work in flight (rollout id -> attempt) for the next hello. A producer replaces this function."""
        self.step: Callable[[], int | None] = lambda: None
        """Returns the number of batches behind the learner's model for the next hello. A learner replaces it."""
        self.heartbeat: Callable[[], Heartbeat | None] = self._starting
        """Returns the next heartbeat, or None to leave it out. The owner of the link may replace this function."""
        self._opened_at = trio.current_time()
        self.silent_since: float | None = None
        """Since when the allocator has been silent; None if it has sent something within `stream.silence_s`."""

    async def send(self, message: ToAllocator) -> None:
        await self._socket.send([encode(message)])

    async def receive(self) -> ToPeer:
        """Return the next message from the allocator, except heartbeats. A `Welcome` means that the allocator had lost
        this peer and has accepted it again, so the caller must repeat every message that has not been acknowledged.

        Raise StreamError if the allocator refuses this peer or is silent for `stream.progress_s`, and RunOver if
        the run has ended without a word to this peer.
        """
        while True:
            if not self._received:
                await self._take_batch()
            message = decode_to_peer(self._received.popleft())
            match message:
                case Refused():
                    raise StreamError(f"the allocator refused this process: {message.reason}")
                case Unknown():
                    await self._greet()
                case Welcome() if self._greeted_at > -math.inf:
                    self._greeted_at = -math.inf
                    return message
                case Welcome():  # a second answer, to a hello that was sent twice
                    pass
                case Alive():
                    _announce(message, self._alive)
                    self._alive = message
                case Stop():
                    self.stop = message
                    return message
                case _:
                    return message

    async def status(self) -> Status:
        """Return the state of the run, for observers. If the allocator is restarted meanwhile, ask it again."""
        await self.send(StatusRequest())
        while not isinstance(message := await self.receive(), Status):
            if isinstance(message, Welcome):
                await self.send(StatusRequest())
        return message

    async def beat(self) -> None:
        """Send a heartbeat every `stream.heartbeat_s`, forever. Start this at once: an engine may take minutes to
        start, and the allocator takes a silent peer for dead."""
        while True:
            self._watch.check()
            if (heartbeat := self.heartbeat()) is not None:
                await self.send(heartbeat)
            await trio.sleep(self._stream.heartbeat_s)

    def _starting(self) -> Heartbeat:
        return Heartbeat(waiting_for="its own start", busy=trio.current_time() - self._opened_at < PATIENCE_S)

    async def _greet(self) -> None:
        """Say hello again, unless that was done just before: the allocator answers `Unknown` to every message of a peer
        that it does not know."""
        now = trio.current_time()
        if now - self._greeted_at > self._stream.silence_s / 3:
            self._greeted_at = now
            run = self._membership.identity() if self._membership else None
            await self.send(structs.replace(self._hello, in_hand=self.in_flight(), step=self.step(), run=run))

    async def _take_batch(self) -> None:
        """Wait for messages. If the allocator is silent, log a warning and continue waiting, as it may be starting
        again. Raise StreamError after `stream.progress_s`."""
        stream, since = self._stream, trio.current_time()
        wait: AllocatorWait | None = None
        while True:
            with trio.move_on_after(min(stream.silence_s, wait.seconds_left if wait else stream.progress_s)):
                self._received.extend(await self._socket.recv_batch(BATCH))
                self.silent_since = None
                if wait:
                    wait.answered()
                return
            silent_s = trio.current_time() - since
            wait = wait or AllocatorWait(stream, self._membership, stream.progress_s - silent_s)
            if wait.expired():
                raise StreamError(
                    f"the allocator at {stream.address} has been silent for {silent_s:.0f} s: it is dead or cut off"
                )
            if self.silent_since is None:
                self.silent_since = since
                log.warning("the allocator at %s is silent; waiting for it to come back", stream.address)
                wait.announce()


@asynccontextmanager
async def open_link(
    stream: StreamSection,
    *,
    role: Role,
    name: str,
    shared_config: dict[str, str],
    timeout_s: float,
    checkpoints: tuple[int, ...] = (),
    membership: Membership | None = None,
) -> AsyncIterator[Link]:
    """Connect to the allocator. Raise StreamError if it does not answer within `timeout_s` or refuses this process.
    With a `membership`, only the allocator of that run admits it, and RunOver is raised if that run has ended."""
    stream = located(stream, membership.folder) if membership else stream
    epoch, run = new_epoch(), membership.identity() if membership else None
    hello = Hello(
        protocol=PROTOCOL, role=role, name=name, epoch=epoch, agreed=shared_config, checkpoints=checkpoints, run=run
    )
    with (
        open_dealer(stream.address, "stream.address", stream, role, identity_of(role, name, epoch)) as (raw, watch),
        ZmqSocket(raw) as socket,
    ):
        welcome = await watch.unless_refused(partial(_join, socket, hello, stream, membership, timeout_s))
        if membership:
            membership.join(welcome.run_id, welcome.reward_code)
        raw.linger = LINGER_MS
        yield Link(socket, watch, hello, welcome, stream, membership)


async def _join(
    socket: ZmqSocket, hello: Hello, stream: StreamSection, membership: Membership | None, timeout_s: float
) -> Welcome:
    """Say hello until there is an answer, because the allocator may have died before it answered the first one."""
    wait, alive = AllocatorWait(stream, membership, timeout_s), Alive()
    if hello.role != "observer":
        wait.announce()
    while True:
        with trio.move_on_after(min(stream.silence_s, wait.seconds_left)):
            await socket.send([encode(hello)])
            while True:
                answer = decode_to_peer(await socket.recv())
                wait.answered()
                match answer:
                    case Welcome():
                        return answer
                    case Refused():
                        error = StreamError if hello.role == "observer" else RefusedError
                        raise error(f"the allocator at {stream.address} refused this process: {answer.reason}")
                    case Alive() if hello.role != "observer":  # it is starting, or has accepted an earlier hello
                        _announce(answer, alive)
                        wait, alive = AllocatorWait(stream, membership, timeout_s), answer
                    case Alive():
                        pass
                    case _:
                        kind = type(answer).__name__
                        raise WireError(f"the allocator at {stream.address} answered a hello with {kind}")
        if wait.expired():
            raise StreamError(f"no allocator has answered at {stream.address} within {timeout_s:g} s")


def _announce(alive: Alive, before: Alive) -> None:
    if alive.waiting_for not in ("", before.waiting_for):
        log.info("the run waits for %s %s", alive.waiting_for, until(alive.seconds_left))
