"""Writes the broker's changes to the spool and then sends its messages.

A turn is what the broker has done since the previous call of `put`: changes to write and messages to send. The messages
of a turn are sent after its changes are stored, so that no peer knows of anything that a crash has undone. Only
observers are answered at once, because a status is no promise and must not wait for a disk that hangs. Turns that
arrive while a commit is being written are written together in the next one.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import TypeVar, TypeVarTuple

import msgspec
import trio

from gvm_stream.broker.broker import Broker
from gvm_stream.broker.storage.spool import Changes, MemorySpool, Spool
from gvm_stream.errors import StreamError
from gvm_stream.stream.protocol import messages as m
from gvm_stream.stream.protocol.codec import encode
from gvm_stream.stream.protocol.payload import frames_of, rollout_ids_of
from gvm_stream.stream.protocol.zmq_trio import ZmqSocket

MAX_WAITING_BYTES = 256 << 20
"""Greatest amount of payloads that may wait to be written. Beyond it no messages are read, so the producers' sends have
to wait."""
COMMIT_BYTES = 32 << 20
"""Approximate amount of payloads in a commit. It is limited because a commit is prepared in the event loop."""
FRAMES_AT_ONCE = 16
"""Number of frames of a batch that are prepared before the event loop runs other tasks."""

OBSERVER = b"observer/"
"""Prefix of every observer's identity."""

_batch = msgspec.msgpack.Decoder(m.Batch)

T = TypeVar("T")
Arguments = TypeVarTuple("Arguments")


@dataclass(frozen=True)
class WriteTurn:
    """Output of the broker between two calls of `Writer.put`."""

    changes: Changes | None
    nbytes: int
    """Total size of the payloads in `changes`, in bytes."""
    outbox: tuple[tuple[bytes, m.ToPeer], ...]
    """Messages to send, as (identity, message)."""
    replays: tuple[tuple[bytes, int], ...]
    """Committed batches to send again, as (identity, batch)."""

    @property
    def has_batch(self) -> bool:
        """True if a batch must be sent."""
        return bool(self.replays) or any(isinstance(message, m.Batch) for _, message in self.outbox)


class Writer:
    """Takes turns from the broker, writes them to the spool and sends their messages."""

    def __init__(self, broker: Broker, socket: ZmqSocket, spool: Spool) -> None:
        self._broker, self._socket, self._spool = broker, socket, spool
        self._waiting: deque[WriteTurn] = deque()
        self._bytes = 0
        """Total size of the payloads in the waiting turns."""
        self._unsent = 0
        """Number of turns whose messages have not been sent yet."""
        self._news, self._room, self._idle = trio.Event(), trio.Event(), trio.Event()
        self._idle.set()
        # This channel lets the next commit be written while the messages of the previous one are sent.
        self._write_out, self._written = trio.open_memory_channel[list[WriteTurn]](1)
        self._disk = trio.Lock()
        self._broken = False
        """True if the spool has failed. Nothing more is written then, and of the messages only `Stop` is sent."""

    def put(self, *, snapshot: bool = False) -> None:
        """Take what the broker has done since the last call as a new turn."""
        broker = self._broker
        watched = [out for out in broker.outbox if out[0].startswith(OBSERVER)]
        outbox = tuple(out for out in broker.outbox if not out[0].startswith(OBSERVER))
        changes = broker.dispatcher.take_changes(snapshot=snapshot)
        turn = WriteTurn(changes, changes.nbytes if changes else 0, outbox, tuple(broker.replays))
        broker.outbox.clear()
        broker.replays.clear()
        self._send(watched)
        if turn.changes is None and not turn.has_batch and self._idle.is_set() and not self._broken:
            self._send(turn.outbox)
            return
        self._waiting.append(turn)
        self._bytes += turn.nbytes
        self._unsent += 1
        broker.spool_waiting = len(self._waiting)
        self._idle = trio.Event() if self._idle.is_set() else self._idle
        self._news.set()

    async def room(self) -> None:
        """Wait while more than `MAX_WAITING_BYTES` of payloads are waiting to be written."""
        while self._bytes > MAX_WAITING_BYTES:
            await self._room.wait()

    async def run(self) -> None:
        """Write and send, forever."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._write_all)
            nursery.start_soon(self._send_all)

    async def drain(self) -> None:
        """Wait until everything is written and sent."""
        await self._idle.wait()

    # --- writing ---

    async def _write_all(self) -> None:
        while True:
            await self._news.wait()
            self._news = trio.Event()
            while self._waiting:
                turns = self._next_turns()
                changes = [turn.changes for turn in turns if turn.changes is not None]
                if changes and not self._broken:
                    try:
                        await self._on_disk(self._spool.write, self._spool.prepare(changes))
                    except StreamError as error:
                        self._fail(error)
                self._broker.spool_waiting = len(self._waiting)
                self._broker.spool_bytes = self._spool.size()
                await self._write_out.send(turns)

    def _next_turns(self) -> list[WriteTurn]:
        """Remove and return the waiting turns that are written in the next commit."""
        turns, nbytes = [], 0
        while self._waiting and nbytes < COMMIT_BYTES:
            turns.append(self._waiting.popleft())
            nbytes += turns[-1].nbytes
        self._bytes -= nbytes
        room, self._room = self._room, trio.Event()
        room.set()
        return turns

    async def _on_disk(self, call: Callable[[*Arguments], T], *arguments: *Arguments) -> T:
        """Call a method of the spool that may block, in a thread and one at a time."""
        if isinstance(self._spool, MemorySpool):
            return call(*arguments)
        async with self._disk:
            return await trio.to_thread.run_sync(call, *arguments)

    def _fail(self, error: StreamError) -> None:
        self._broken = True
        self._broker.fail(str(error), trio.current_time())

    # --- sending ---

    async def _send_all(self) -> None:
        async for turns in self._written:
            for turn in turns:
                try:
                    await self._deliver(turn)
                except StreamError as error:
                    self._fail(error)
            self._unsent -= len(turns)
            if not self._unsent:
                self._idle.set()

    async def _deliver(self, turn: WriteTurn) -> None:
        if self._broken:
            self._send(out for out in turn.outbox if isinstance(out[1], m.Stop))
            return
        self._send(out for out in turn.outbox if not isinstance(out[1], m.Batch))
        for identity, step in turn.replays:
            content = await self._on_disk(self._spool.batch, step)
            if content is not None:  # else every checkpoint includes it by now
                await self._send_batch(identity, _batch.decode(content))
        for identity, message in turn.outbox:
            if isinstance(message, m.Batch):
                await self._send_batch(identity, message)

    async def _send_batch(self, identity: bytes, batch: m.Batch) -> None:
        rollout_ids = rollout_ids_of(batch)
        payloads = self._spool.at_hand(batch.step, rollout_ids)
        if payloads is None:
            payloads = await self._on_disk(self._spool.rollouts, batch.step, rollout_ids)
        frames = [encode(batch)]
        for frame in frames_of(payloads[rollout_id] for rollout_id in rollout_ids):
            frames.append(frame)
            if len(frames) % FRAMES_AT_ONCE == 0:
                await trio.lowlevel.checkpoint()
        self._send_now([[identity, *frames]])

    def _send(self, outbox: Iterable[tuple[bytes, m.ToPeer]]) -> None:
        self._send_now([identity, encode(message)] for identity, message in outbox)

    def _send_now(self, messages: Iterable[Sequence[bytes]]) -> None:
        for identity in self._socket.try_send_all(messages):
            self._broker.unreachable(identity, trio.current_time())
