"""Decides which clients may talk to a listening socket. CURVE proves which key a client has, and this module checks
whether that key may join.

A CURVE server without a handler for ZAP requests (ZeroMQ RFC 27) accepts every client that knows its public key.
"""

from __future__ import annotations

import logging
import time
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Literal

import trio
import zmq
from zmq.utils import z85
from zmq.utils.monitor import parse_monitor_message

from gvm_stream.config import StreamSection
from gvm_stream.errors import ConfigError
from gvm_stream.stream.protocol.handshake import FAILED, monitor_of
from gvm_stream.stream.protocol.keys import CLIENTS, PUBLIC, Entry, Server, fingerprint, load_entries
from gvm_stream.stream.protocol.messages import Role
from gvm_stream.stream.protocol.own_keys import keys_folder
from gvm_stream.stream.protocol.sockets import bind_router
from gvm_stream.stream.protocol.zmq_trio import Frames, ZmqSocket

log = logging.getLogger(__name__)

Reason = Literal["key", "revoked", "role", "handshake"]
"""Why a client was refused. "key": its key is not on the list. "revoked": its key has been taken off the list. "role":
its message was in the name of another role. "handshake": it has not shown a key, because it uses no encryption, the
wrong key for this server, or another protocol."""

ENDPOINT = "inproc://zeromq.zap.01"
REREAD_S = 1.0
"""Shortest time in seconds between two checks whether the list of keys has changed."""
LOG_WINDOW_S = 60.0
LOG_LINES = 20
"""Greatest number of refusals logged within `LOG_WINDOW_S`, each subject once, so that no flood fills the disk."""


class Refusals:
    def __init__(self, count: Callable[[Reason], None]) -> None:
        self._count = count
        self._since, self._logged = 0.0, set[str]()

    def add(self, reason: Reason, subject: str, text: str) -> None:
        """Count a refusal, and log `text` unless one with the same `subject` has been logged within `LOG_WINDOW_S`."""
        self._count(reason)
        now = time.monotonic()
        if now - self._since >= LOG_WINDOW_S:
            self._since, self._logged = now, set()
        if subject not in self._logged and len(self._logged) < LOG_LINES:
            self._logged.add(subject)
            log.warning("refused: %s", text)


class Guard:
    """Decides which clients may connect and which messages are accepted. Revoking a key takes effect within `REREAD_S`,
    also on open connections."""

    def __init__(self, folder: Path, clients: Collection[Role], refusals: Refusals) -> None:
        """Read the list of keys in `folder`. Raise ConfigError if it cannot be used."""
        self._folder, self._clients, self._refusals = folder, clients, refusals
        self._look_at, self._seen = 0.0, self._state()
        self._entries = _by_key(load_entries(folder))

    def answer(self, request: Frames) -> Frames:
        """Return the reply to a ZAP request of a CURVE server. The User-Id of an accepted client is its public key."""
        version, request_id, _, address, _, _, raw_key = request
        self._reread()
        key = z85.encode(raw_key)
        entry = self._entries.get(key.decode())
        if entry is not None and entry.role in self._clients:
            return [version, request_id, b"200", b"OK", key, b""]
        whose = f"of {entry.role} {entry.name}" if entry is not None else fingerprint(key)
        self._refusals.add("key", whose, f"a client at {address.decode()}: the key {whose} may not join here")
        return [version, request_id, b"400", b"this key may not join here", b"", b""]

    def admits(self, identity: zmq.Frame) -> bool:
        """Return whether the key of a message is still on the list, and its identity has the role of that key."""
        self._reread()
        key = str(identity.get("User-Id"))
        entry = self._entries.get(key)
        if entry is None:
            whose = fingerprint(key.encode())
            self._refusals.add("revoked", whose, f"{identity.bytes!r}: its key {whose} has been revoked")
            return False
        if not identity.bytes.startswith(f"{entry.role}/".encode()):
            self._refusals.add("role", key, f"{identity.bytes!r}: it has the key of {entry.role} {entry.name}")
            return False
        return True

    def _reread(self) -> None:
        now = time.monotonic()
        if now < self._look_at:
            return
        self._look_at = now + REREAD_S
        state = self._state()
        if state == self._seen:
            return
        self._seen = state
        try:
            self._entries = _by_key(load_entries(self._folder))
        except ConfigError as error:  # the file may be half copied or badly edited, which must not end a run
            log.error("the list of keys as it was stays in force: %s", error)

    def _state(self) -> tuple[int, int] | None:
        """Return a value that changes whenever the list does. The time of modification is part of it because an editor
        may change the file in place, whereas `gvm-stream keys` replaces the file."""
        try:
            found = (self._folder / PUBLIC).stat()
        except OSError:
            return None
        return found.st_ino, found.st_mtime_ns


def _by_key(entries: Collection[Entry]) -> dict[str, Entry]:
    return {entry.key: entry for entry in entries}


@asynccontextmanager
async def listening(
    address: str, key: str, *, stream: StreamSection, server: Server, count: Callable[[Reason], None]
) -> AsyncIterator[ZmqSocket]:
    """Open a ROUTER that listens on `address` (configured as `key`). If there are keys, only clients that may connect
    to `server` get through.

    `count` is called with the reason of every refusal. Raise the errors of `bind_router` before anything listens.
    Exceptions of the `async with` block are raised in an exception group.
    """
    refusals = Refusals(count)
    folder = keys_folder(stream)
    guard = Guard(folder, CLIENTS[server], refusals) if folder else None
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    try:
        zap = context.socket(zmq.REP)
        zap.linger = 0
        with ZmqSocket(zap) as requests:
            zap.bind(ENDPOINT)  # before the first connection; without keys there are no requests
            raw = bind_router(context, address, key, stream=stream, server=server)
            monitor = monitor_of(raw, FAILED)
            monitor.linger = 0
            with ZmqSocket(monitor) as failures, ZmqSocket(raw, guard.admits if guard is not None else None) as socket:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(count_failures, failures, refusals)
                    if guard is not None:
                        nursery.start_soon(answer_requests, requests, guard)
                    yield socket
                    nursery.cancel_scope.cancel()
    finally:
        context.term()


async def answer_requests(requests: ZmqSocket, guard: Guard) -> None:
    while True:
        await requests.send(guard.answer(await requests.recv()))


async def count_failures(failures: ZmqSocket, refusals: Refusals) -> None:
    while True:
        event = parse_monitor_message(await failures.recv())
        if event["event"] != zmq.EVENT_HANDSHAKE_FAILED_AUTH:  # `Guard` has already counted those
            refusals.add("handshake", "handshake", "a connection with no key, a wrong one, or another protocol")
