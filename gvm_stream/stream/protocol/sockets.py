"""Creates the ZeroMQ sockets of a run. Addresses and keys are checked before a socket is opened. Unless
`stream.allow_plaintext` says otherwise, every connection is encrypted, and both ends prove who they are.

The linger time is bounded so that no process hangs at exit. The high-water mark is high because the protocol itself
limits the number of messages under way: credits limit work, and requests limit batches and weights.

The HOST of an address is a name, an IPv4 address, or an IPv6 address in brackets. A process that listens may also use
`*`, `[::]`, `0.0.0.0` or the name of an interface.
"""

from __future__ import annotations

import ipaddress
import random
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import zmq

from gvm_stream.config import StreamSection
from gvm_stream.config.stream import AUTO, USUAL_ADDRESS
from gvm_stream.errors import ConfigError, StreamError
from gvm_stream.stream.protocol.handshake import HandshakeFailure, HandshakeWatch
from gvm_stream.stream.protocol.keys import Server, fingerprint, load_pair, secret_path, server_key
from gvm_stream.stream.protocol.local_address import HAS_ABSTRACT_SOCKETS, FolderAddress, endpoint_of
from gvm_stream.stream.protocol.messages import Role
from gvm_stream.stream.protocol.own_keys import keys_folder

LINGER_MS = 2000
"""Time in which the last messages (goodbyes, final results) can still be sent when a process exits."""
HIGH_WATER_MARK = 100_000
"""Number of messages queued for a peer before a send fails. Only a peer that does not read reaches it."""
HANDSHAKE_MS = 10_000
"""Longest duration of a client's handshake, which ends connections to stopped servers. A server gives silent clients
twice as long, so that a client whom a busy server keeps waiting is not cut off, which it would take for a refusal."""
CONNECT_MS = 3000
"""Timeout of an attempt to connect. The system's own, of minutes, would delay the next attempt."""
RECONNECT_MS = (100, 300)
"""Range of the first pause before connecting again. Each process draws its own pause at random, so that a thousand
processes do not connect at the same time."""
RECONNECT_GROWTH = 16
"""Longest pause before connecting again, as a multiple of the first pause."""
OBSERVER_REFUSAL_S = 2.0
"""Time in seconds after which an observer takes connections that the server keeps closing for a refusal. Others wait
for `stream.silence_s`, but `status` has given up by then."""
CURVE_BYTES = 33
"""Bytes that encryption adds to a message, which do not count for `stream.max_message_mib`."""
ZAP_DOMAIN = b"gvm-stream"


def parse_address(address: str, key: str) -> tuple[str, int]:
    """Return host and port of an address tcp://HOST:PORT (IPv6 hosts in brackets). Raise ConfigError, which names the
    configuration key `key`, if the address is malformed."""
    wrong = f'{key} = "{address}" must look like tcp://HOST:PORT, with a port from 1 to 65535'
    scheme, _, rest = address.partition("://")
    host, _, port = rest.rpartition(":")
    if scheme != "tcp" or not host or not port.isascii() or not port.isdigit() or not 1 <= int(port) <= 65535:
        raise ConfigError(wrong)
    if host.startswith("[") != host.endswith("]") or (":" in host and not host.startswith("[")):
        raise ConfigError(f"{wrong}; an IPv6 host stands in brackets, as in tcp://[::1]:5710")
    return host.strip("[]"), int(port)


def is_loopback(host: str) -> bool:
    """Return whether only processes of this machine can reach `host`."""
    if host == "localhost":
        return True
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return False
    mapped = address.ipv4_mapped if isinstance(address, ipaddress.IPv6Address) else None
    return (mapped or address).is_loopback


def on_one_machine(stream: StreamSection) -> bool:
    """Return whether only processes of this machine can reach the allocator. Raise as `parse_address` does."""
    return stream.address == AUTO or is_loopback(parse_address(stream.address, "stream.address")[0])


def _endpoint(address: str, key: str) -> str:
    """Return an address as ZeroMQ names it. Raise as `parse_address` does."""
    if isinstance(address, FolderAddress):
        return endpoint_of(address)
    parse_address(address, key)
    return address


def bind_router(
    context: zmq.Context[zmq.Socket[bytes]], address: str, key: str, *, stream: StreamSection, server: Server
) -> zmq.Socket[bytes]:
    """Return a ROUTER that listens on `address` (configured as `key`), with the keys of `server` if there are any.

    With keys, no client gets through unless a ZAP handler answers in this context: see `zap.listening`. Raise
    ConfigError if the address is malformed or the keys cannot be used, and StreamError if it cannot be bound.
    """
    endpoint = _endpoint(address, key)
    folder = keys_folder(stream)
    secret = load_pair(folder, server).secret if folder else None
    socket = _socket(context, zmq.ROUTER, stream)
    socket.setsockopt(zmq.ROUTER_MANDATORY, 1)
    # A peer that connects again after its connection broke replaces the old connection at once.
    socket.setsockopt(zmq.ROUTER_HANDOVER, 1)
    if secret is not None:
        socket.setsockopt(zmq.CURVE_SERVER, 1)
        socket.setsockopt(zmq.CURVE_SECRETKEY, secret)
        socket.setsockopt(zmq.ZAP_DOMAIN, ZAP_DOMAIN)
        socket.setsockopt(zmq.ZAP_ENFORCE_DOMAIN, 1)
    try:
        # A name may resolve to an IPv6 address first, and "*" listens to both kinds.
        socket.bind(endpoint.replace("://0.0.0.0:", "://*:"))
    except zmq.ZMQError as error:
        socket.close()
        if error.errno == zmq.EADDRINUSE and isinstance(address, FolderAddress):
            raise StreamError(f"the run in {address} has an allocator already; expected another run.dir") from error
        if error.errno == zmq.EADDRINUSE:
            raise StreamError(
                f'{key} = "{address}" is in use: another run (or another program) listens there; choose a free port'
            ) from error
        raise StreamError(f'{key} = "{address}" cannot be bound: {error.strerror}') from error
    return socket


def bind_further(socket: zmq.Socket[bytes], address: str, folder: Path) -> str:
    """Let an allocator that listens on `address` be reached in the other way too: by its `folder` or by a port. Return
    its address tcp://HOST:PORT."""
    if not isinstance(address, FolderAddress):
        if HAS_ABSTRACT_SOCKETS:
            with suppress(zmq.ZMQError):  # a container that shares the network may have a run at the same path
                socket.bind(endpoint_of(folder))
        return address
    socket.setsockopt(zmq.IPV6, 0)
    try:
        socket.bind(USUAL_ADDRESS)
    except zmq.ZMQError:
        socket.bind("tcp://127.0.0.1:*")
    return socket.getsockopt_string(zmq.LAST_ENDPOINT)


def connect_dealer(
    context: zmq.Context[zmq.Socket[bytes]],
    address: str,
    key: str,
    *,
    stream: StreamSection,
    role: Role,
    identity: bytes,
    server: Server = "allocator",
) -> tuple[zmq.Socket[bytes], HandshakeWatch]:
    """Return a DEALER that connects to `server` as soon as it listens on `address`, and a watch that detects a refusal.

    Raise ConfigError if the address is malformed or the keys cannot be used.
    """
    endpoint = _endpoint(address, key)
    folder = keys_folder(stream)
    pair = load_pair(folder, role) if folder else None
    servers_key = server_key(folder, server) if folder else b""
    socket = _socket(context, zmq.DEALER, stream)
    socket.setsockopt(zmq.IDENTITY, identity)
    pause_ms = random.randint(*RECONNECT_MS)
    socket.setsockopt(zmq.RECONNECT_IVL, pause_ms)
    socket.setsockopt(zmq.RECONNECT_IVL_MAX, RECONNECT_GROWTH * pause_ms)
    socket.setsockopt(zmq.CONNECT_TIMEOUT, CONNECT_MS)
    if pair is not None:
        socket.setsockopt(zmq.CURVE_PUBLICKEY, pair.public)
        socket.setsockopt(zmq.CURVE_SECRETKEY, pair.secret)
        socket.setsockopt(zmq.CURVE_SERVERKEY, servers_key)
    refusal_s = min(stream.silence_s, OBSERVER_REFUSAL_S) if role == "observer" else stream.silence_s
    watch = HandshakeWatch(socket, _explanation(f"the {server} at {address}", key, folder, role), refusal_s)
    try:
        socket.connect(endpoint)
    except zmq.ZMQError as error:
        watch.close()
        socket.close()
        raise ConfigError(f'{key} = "{address}" is not an address to connect to: {error.strerror}') from error
    return socket, watch


@contextmanager
def open_dealer(
    address: str, key: str, stream: StreamSection, role: Role, identity: bytes, server: Server = "allocator"
) -> Iterator[tuple[zmq.Socket[bytes], HandshakeWatch]]:
    """Yield the result of `connect_dealer` in a context of its own, and close all three with the block."""
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    try:
        socket, watch = connect_dealer(
            context, address, key, stream=stream, role=role, identity=identity, server=server
        )
        socket.linger = 0  # an unread message must not delay `context.term`
        with watch, socket:
            yield socket, watch
    finally:
        context.term()


def _explanation(there: str, key: str, folder: Path | None, role: Role) -> HandshakeFailure:
    all_or_none = "set stream.allow_plaintext for all processes of a run, or for none"
    if folder is None:  # a closed connection may then come from a tunnel whose other end does not listen yet
        return HandshakeFailure(
            key=f"{there} refuses this process",
            mechanism=f"{there} demands a key, and this process has none: {all_or_none}",
            hung_up="",
        )
    path, ours = secret_path(folder, role), fingerprint(load_pair(folder, role).public)
    return HandshakeFailure(
        key=f"{there} does not accept the key of this process ({ours}, in {path}): see gvm-stream keys list there",
        mechanism=f"{there} does without keys, and this process has those in {folder}: {all_or_none}",
        hung_up=f"{there} closes every connection, so it does not have the keys in {folder}, or a tunnel ends nowhere: "
        f"use the run's user and home or its stream.keys, or another {key} if that is somebody else's run",
    )


def _socket(context: zmq.Context[zmq.Socket[bytes]], kind: int, stream: StreamSection) -> zmq.Socket[bytes]:
    socket = context.socket(kind)
    socket.linger = LINGER_MS
    socket.sndhwm = socket.rcvhwm = HIGH_WATER_MARK
    socket.setsockopt(zmq.MAXMSGSIZE, (stream.max_message_mib << 20) + CURVE_BYTES)
    socket.setsockopt(zmq.IPV6, 1)
    socket.setsockopt(zmq.HANDSHAKE_IVL, HANDSHAKE_MS * (2 if kind == zmq.ROUTER else 1))
    # After an interruption, TCP alone may take as long again to recover, so a silent connection is closed and replaced.
    # Closing it loses the messages on their way. That happens only after twice `silence_s`, when both ends have taken
    # each other for dead and will repeat their messages anyway.
    silence_ms = int(1000 * stream.silence_s)
    socket.setsockopt(zmq.HEARTBEAT_IVL, max(1, silence_ms // 3))
    socket.setsockopt(zmq.HEARTBEAT_TIMEOUT, 2 * silence_ms)
    return socket
