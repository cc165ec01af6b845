"""Detects a role whose processes keep dying and being restarted without a result.

Joining and loading a model count as progress, so such a loop would otherwise keep a run waiting for ever. The time runs
from the first death. A process that has joined within `stream.progress_s` of it may still finish its start.
"""

from __future__ import annotations

from dataclasses import dataclass

from gvm_stream.broker.peers import Peer, PeerTable
from gvm_stream.wire.messages import Role

MIN_DEATHS = 3
"""Number of deaths that make a loop. Fewer may be preemptions during a long start or a long batch."""


@dataclass
class _Deaths:
    deadline: float
    count: int = 0
    last: str = ""


class CrashLoops:
    def __init__(self, peers: PeerTable, progress_s: float) -> None:
        self._peers, self._progress_s = peers, progress_s
        self._deaths: dict[Role, _Deaths] = {}

    def left(self, peer: Peer, why: str, now: float) -> None:
        deaths = self._deaths.setdefault(peer.role, _Deaths(now + self._progress_s))
        deaths.count, deaths.last = deaths.count + 1, f"{peer.label} is gone ({why})"

    def reset(self, role: Role) -> None:
        """Forget the deaths of a role, because it has delivered a result or the run does not wait for it."""
        self._deaths.pop(role, None)

    def last_death(self, role: Role) -> str:
        """Return who of this role has gone last and why, unless a result has followed."""
        return self._deaths[role].last if role in self._deaths else ""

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
                    f"a result; {deaths.last}, and its log has the cause"
                )
        return ""
