"""What all parts of the broker share: the state of the run, its peers, its clock and the messages to send."""

from __future__ import annotations

import logging
from collections import deque

from gvm_stream.broker.dispatch.dispatcher import Dispatcher
from gvm_stream.broker.peers.crash_loops import CrashLoops
from gvm_stream.broker.peers.leases import PeerTable
from gvm_stream.config import Config
from gvm_stream.stream.metrics import Metrics
from gvm_stream.stream.protocol import messages as m

log = logging.getLogger(__name__)


class BrokerContext:
    def __init__(self, config: Config, dispatcher: Dispatcher, metrics: Metrics, now: float) -> None:
        self.config, self.dispatcher, self.metrics = config, dispatcher, metrics
        self.state = dispatcher.state
        self.peers = PeerTable()
        self.crash_loops = CrashLoops(self.peers, config.stream.progress_s)
        self.outbox: deque[tuple[bytes, m.ToPeer]] = deque()
        self.refused = 0
        """Number of messages that could not be used."""
        self.seconds_before = self.state.seconds
        """Duration of the run before this allocator process was started."""
        self._started_at = self.progress_at = now

    def seconds(self, now: float) -> float:
        """Return the time since the run began, including earlier allocator processes of the same run."""
        return self.seconds_before + now - self._started_at

    def send(self, identity: bytes, message: m.ToPeer) -> None:
        self.outbox.append((identity, message))

    def refuse(self, why: str) -> None:
        """Count and log a message that cannot be used. Such a message never ends the service."""
        log.warning("message refused: %s", why)
        self.refused += 1
        self.metrics.count("gvm_messages_refused")
