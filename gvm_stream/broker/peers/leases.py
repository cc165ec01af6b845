"""The peers of a run: producers with their credits and leases, the learner, and observers. Callers pass the time as
`now`.

A lease covers a work item that a producer has in flight. Progress renews it, that is, a heartbeat that shows new
tokens or names it as advancing. Age alone does not end a lease: a long response is no sign of a dead producer.
"""

from __future__ import annotations

from collections.abc import Set
from dataclasses import dataclass, field
from functools import cached_property

import msgspec

from gvm_stream.allocator.types import WorkItem
from gvm_stream.config import StreamSection
from gvm_stream.errors import StreamError
from gvm_stream.stream.protocol.messages import PeerStatus, RewardOutage, Role, Rollout

UNREACHABLE_HEARTBEATS = 3
"""Number of heartbeats within which a peer that has lost its connection can come back before it is taken for dead."""


class Lease(msgspec.Struct):
    """A work item that a producer has in flight."""

    rollout_id: int
    attempt: int
    tokens: int
    """Number of tokens in the producer's last report."""
    progress_at: float
    """Time at which the producer last reported a new token, or was given the work."""
    listed_at: float
    """Time at which the producer last reported that it has the work, or was given it."""


@dataclass
class Peer:
    """A process that takes part in the run."""

    identity: bytes
    role: Role
    name: str
    epoch: int
    last_seen_at: float
    joined_at: float | None = None
    """Time of its last handshake; None if there was none since the allocator's restart or a lost connection."""
    slots: int = 0
    """Greatest number of work items that it takes at once."""
    version: int = -1
    waiting_for: str = ""
    outage: RewardOutage | None = None
    said: dict[type, object] = field(default_factory=dict)
    """A learner's last message of each type."""
    inherited: bool = False
    """True for a producer that is known only from the journal of an earlier allocator process."""
    unreachable_at: float | None = None
    """Since when messages to it cannot be sent; None if they can."""
    last_seq: int = 0
    """Number of its newest message of rollouts."""
    reports: list[Rollout] = field(default_factory=list)
    """Reported rollouts that have not been processed yet."""
    leases: dict[int, Lease] = field(default_factory=dict)
    """Its leases by rollout id."""
    owed: set[tuple[int, int]] = field(default_factory=set)
    """Work of expired leases that it has not returned yet, as (rollout id, attempt). It gets no new work before it has
    returned all of it. A stuck producer would only get stuck again, and a producer distinguishes two attempts at the
    same work only by their order."""
    started_at: float = 0.0
    """Time of its first handshake."""

    def take(self, item: WorkItem, now: float) -> None:
        """Add a lease for work that it is given."""
        self.leases[item.rollout_id] = Lease(item.rollout_id, item.attempt, 0, now, now)

    def returned(self, rollout_id: int, attempt: int) -> None:
        """Remove the lease of a rollout that the producer has returned."""
        lease = self.leases.get(rollout_id)
        if lease is not None and lease.attempt == attempt:
            del self.leases[rollout_id]
        if self.owed:
            self.owed.discard((rollout_id, attempt))

    def lose(self, lease: Lease) -> None:
        """Remove an expired lease and note that its work has not been returned."""
        del self.leases[lease.rollout_id]
        self.owed.add((lease.rollout_id, lease.attempt))

    def renew_leases(self, running: dict[int, int], now: float, advancing: Set[int] = frozenset()) -> bool:
        """Renew the leases of rollouts that have new tokens or are `advancing`, and return whether there are any.
        `running` maps the id of all work in flight to its number of tokens."""
        self.owed = {(rollout_id, attempt) for rollout_id, attempt in self.owed if rollout_id in running}
        progress = False
        for rollout_id, tokens in running.items():
            lease = self.leases.get(rollout_id)
            if lease is None:
                continue
            lease.listed_at = now
            if tokens > lease.tokens or rollout_id in advancing:
                lease.tokens, lease.progress_at = max(tokens, lease.tokens), now
                progress = True
        return progress

    def stalled(self, now: float, progress_s: float) -> list[Lease]:
        """Return the leases of rollouts without a new token for `progress_s`."""
        return [lease for lease in self.leases.values() if now - lease.progress_at > progress_s]

    def lost_leases(self, now: float, silence_s: float) -> list[Lease]:
        """Return the leases of work that it does not have, because the order was lost with a connection."""
        return [lease for lease in self.leases.values() if now - lease.listed_at > silence_s]

    def reconcile(self, in_flight: dict[int, int], now: float) -> tuple[list[Lease], list[int]]:
        """After a hello, compare `in_flight` with the leases. Return the leases of work that it does not have, and the
        work in flight for which it has no lease."""
        lost = []
        for lease in self.leases.values():
            lease.listed_at = lease.progress_at = now
            if in_flight.get(lease.rollout_id) != lease.attempt:
                lost.append(lease)
        mine = {rollout_id: lease.attempt for rollout_id, lease in self.leases.items()}
        foreign = {rollout_id: attempt for rollout_id, attempt in in_flight.items() if mine.get(rollout_id) != attempt}
        self.owed = set(foreign.items())
        return lost, list(foreign)

    @property
    def credits(self) -> int:
        """Number of further work items that it could take."""
        return max(0, self.slots - len(self.leases) - len(self.owed))

    @property
    def takes_work(self) -> bool:
        """True if it can be given work."""
        return self.joined_at is not None and self.version >= 0 and not (self.owed or self.outage) and self.credits > 0

    @cached_property
    def key(self) -> str:
        """Its identity as text, which names the owner of its leases in the journal."""
        return self.identity.decode()

    @property
    def label(self) -> str:
        return f"{self.role} {self.name}"


def absent_producer(key: str, rollout_ids: dict[int, int], now: float) -> Peer:
    """Return a producer that had `rollout_ids` (rollout id -> attempt) before the allocator was restarted. It must
    say hello within `stream.silence_s`."""
    _, _, rest = key.partition("/")
    name, _, epoch = rest.rpartition("/")
    leases = {rollout_id: Lease(rollout_id, attempt, 0, now, now) for rollout_id, attempt in rollout_ids.items()}
    return Peer(key.encode(), "producer", name, int(epoch, 16), last_seen_at=now, leases=leases, inherited=True)


class PeerTable:
    """All peers by identity. A process that is restarted under the same role and name replaces the earlier one."""

    def __init__(self) -> None:
        self._peers: dict[bytes, Peer] = {}

    def add(self, peer: Peer) -> Peer | None:
        """Add a peer, and return the peer with the same role and name that it replaces, if any. Raise StreamError if
        that one was started later."""
        other = next((p for p in self._peers.values() if (p.role, p.name) == (peer.role, peer.name)), None)
        if other is not None and other.epoch > peer.epoch:
            raise StreamError(f"{peer.label} has been restarted since")
        if other is not None:
            del self._peers[other.identity]
            if other.identity == peer.identity:
                peer.started_at = other.started_at
        self._peers[peer.identity] = peer
        return other

    def get(self, identity: bytes) -> Peer | None:
        return self._peers.get(identity)

    def remove(self, identity: bytes) -> Peer | None:
        return self._peers.pop(identity, None)

    def of(self, role: Role) -> list[Peer]:
        """Return the peers with this role that have said hello and are connected."""
        return [peer for peer in self._peers.values() if peer.role == role and peer.joined_at is not None]

    def all(self) -> list[Peer]:
        return list(self._peers.values())

    def dead(self, now: float, stream: StreamSection) -> list[tuple[Peer, str]]:
        """Return the peers that are taken for dead, each with the reason. A learner in the middle of a long step cannot
        send heartbeats although it is connected, so it is taken for dead only after `progress_s` of silence."""
        found = []
        for peer in self._peers.values():
            limit = stream.progress_s if peer.role == "learner" else stream.silence_s
            timeout_s = UNREACHABLE_HEARTBEATS * stream.heartbeat_s
            if peer.unreachable_at is not None and now - peer.unreachable_at > timeout_s:
                found.append((peer, f"disconnected for {timeout_s:g} s"))
            elif now - peer.last_seen_at > limit:
                found.append((peer, f"silent for {limit:g} s"))
        return found

    def status(self, now: float, version: int) -> tuple[PeerStatus, ...]:
        """Return the state of all peers except observers. `version` is the newest published policy version."""
        return tuple(
            PeerStatus(
                role=peer.role,
                name=peer.name,
                version=peer.version,
                versions_behind=max(0, version - peer.version) if peer.version >= 0 else 0,
                in_flight=len(peer.leases),
                credits=peer.credits,
                oldest_s=round(max((now - lease.progress_at for lease in peer.leases.values()), default=0.0), 1),
                silent_s=round(now - peer.last_seen_at, 1),
                joined_s=0.0 if peer.joined_at is None else round(now - peer.joined_at, 1),
                connected=peer.joined_at is not None,
            )
            for peer in self._peers.values()
            if peer.role != "observer"
        )
