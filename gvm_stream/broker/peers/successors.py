"""Processes that say hello under the name of a peer that may still be alive.

A restart and a second start look the same at first. So the newcomer waits until the peer turns out to be dead, and is
refused if the peer goes on sending heartbeats.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass

from gvm_stream.broker.peers.leases import UNREACHABLE_HEARTBEATS, Peer, PeerTable
from gvm_stream.stream.protocol.messages import Hello


@dataclass
class _Successor:
    hello: Hello
    ticks: int = 0
    drained_at: float = math.inf
    """Time after which no message can be one that a dead peer has left in a queue. It is set after some ticks, not
    seconds, because the allocator itself may have been held up."""


class Successors:
    def __init__(self, peers: PeerTable, silence_s: float) -> None:
        self._peers, self._silence_s = peers, silence_s
        self._waiting: dict[bytes, _Successor] = {}

    def must_wait(self, identity: bytes, hello: Hello, now: float) -> bool:
        """Return whether the hello is put off."""
        if self._predecessor(hello, now) is None:
            self._waiting.pop(identity, None)
            return False
        self._waiting.setdefault(identity, _Successor(hello))
        return True

    def decided(self, now: float) -> Iterator[tuple[bytes, Hello, bool]]:
        """Yield the hellos that wait no longer, and whether each may be admitted. Call this once per heartbeat."""
        for identity, successor in list(self._waiting.items()):
            successor.ticks += 1
            if successor.ticks == UNREACHABLE_HEARTBEATS:
                successor.drained_at = now
            peer = self._predecessor(successor.hello, now)
            if peer is None or peer.last_seen_at > successor.drained_at:
                del self._waiting[identity]
                yield identity, successor.hello, peer is None

    def _predecessor(self, hello: Hello, now: float) -> Peer | None:
        earlier = (peer for peer in self._peers.of(hello.role) if peer.name == hello.name and peer.epoch < hello.epoch)
        return next((peer for peer in earlier if now - peer.last_seen_at <= self._silence_s), None)
