"""What a run without progress says: for whom it waits and until when, and in the end why it has given up."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence

from gvm_stream.broker.peers.crash_loops import CrashLoops
from gvm_stream.broker.peers.leases import UNREACHABLE_HEARTBEATS, PeerTable
from gvm_stream.common.processes.deadline import until
from gvm_stream.config import StreamSection
from gvm_stream.stream.protocol.messages import Alive, Role, Wait

log = logging.getLogger(__name__)

NEEDED: tuple[Role, ...] = ("learner", "producer")


class Stalls:
    def __init__(self, peers: PeerTable, crash_loops: CrashLoops, stream: StreamSection) -> None:
        self._peers, self._crash_loops, self._stream = peers, crash_loops, stream
        self._announced = ""

    def heartbeat(self, idle_s: float, waits: Callable[[], Sequence[Wait]]) -> Alive:
        """Return the allocator's heartbeat after `idle_s` without progress, and log a new wait."""
        stream, what = self._stream, ""
        if idle_s > UNREACHABLE_HEARTBEATS * stream.heartbeat_s:
            what = " and ".join(f"a {role}" for role in self._missing())
        if not what and idle_s > stream.silence_s:
            what = self._announced or " and ".join(wait.what.partition(":")[0] for wait in waits() if wait.who == "run")
        if what not in ("", self._announced):
            log.info("the run waits for %s %s, and then fails", what, until(stream.progress_s - idle_s))
        self._announced = what
        return Alive(waiting_for=what, seconds_left=stream.progress_s - idle_s) if what else Alive()

    def failure(self, waits: Sequence[Wait]) -> str:
        """Return the reason of a run that has made no progress for `stream.progress_s`."""
        listed = "; ".join(f"{wait.who}: {wait.what}" for wait in waits) or "nothing that it knows of"
        deaths = filter(None, map(self._crash_loops.last_death, self._missing()))
        return "; ".join([f"no progress for {self._stream.progress_s:g} s", f"waits: {listed}", *deaths])

    def _missing(self) -> list[Role]:
        return [role for role in NEEDED if not self._peers.of(role)]
