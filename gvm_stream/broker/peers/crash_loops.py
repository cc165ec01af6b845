"""Detects a role whose processes keep dying and being restarted without a result.

Joining and loading a model count as progress, so such a loop would otherwise keep a run waiting for ever. The time runs
from the first death. A process that has joined within `stream.progress_s` of it may still finish its start.
"""

from __future__ import annotations

from dataclasses import dataclass

from gvm_stream.broker.peers.leases import Peer, PeerTable
from gvm_stream.stream.protocol.messages import Role

MIN_DEATHS = 3
"""Number of deaths that make a loop. Fewer may be preemptions during a long start or a long batch."""


@dataclass
class _Deaths:
    deadline: float
    count: int = 0


class CrashLoops:
    def __init__(self, peers: PeerTable, progress_s: float) -> None:
        self._peers, self._progress_s = peers, progress_s
        self._deaths: dict[Role, _Deaths] = {}
        self._last: dict[Role, str] = {}

    def left(self, peer: Peer, why: str, now: float) -> None:
        self._deaths.setdefault(peer.role, _Deaths(now + self._progress_s)).count += 1
        self._last[peer.role] = f"{peer.label} is gone ({why})"

    def reset(self, role: Role) -> None:
        """Count the deaths of a role afresh, because it has delivered a result or the run does not wait for it."""
        self._deaths.pop(role, None)

    def last_death(self, role: Role) -> str:
        """Return who of this role has gone last and why; an empty string if nobody has."""
        return self._last.get(role, "")

    def too_late(self, peer: Peer) -> bool:
        """Return whether the peer is a restart in a loop whose time was up."""
        deaths = self._deaths.get(peer.role)
        return deaths is not None and deaths.count >= MIN_DEATHS and peer.started_at > deaths.deadline

    def problem(self, now: float) -> str:
        """Return why the run should wait no longer, or an empty string."""
        for role, deaths in self._deaths.items():
            peers = [peer for peer in self._peers.all() if peer.role == role]
            if deaths.count >= MIN_DEATHS and now > deaths.deadline and all(map(self.too_late, peers)):
                return (
                    f"no progress for {self._progress_s:g} s, in which a {role} has ended {deaths.count} times without "
                    f"a result; {self._last[role]}, and its log has the cause"
                )
        return ""
