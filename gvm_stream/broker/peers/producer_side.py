"""The broker's exchange with producers: it sends them weights and work, takes their rollouts, and ends their leases."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Sequence

from gvm_stream.allocator.types import Scored
from gvm_stream.broker.context import BrokerContext
from gvm_stream.broker.evaluation.schedule import pinned_version
from gvm_stream.broker.peers.leases import Lease, Peer
from gvm_stream.broker.stopping.ending import Ending
from gvm_stream.common.processes.logs import set_version
from gvm_stream.stream.protocol import messages as m

log = logging.getLogger(__name__)

NOT_YOURS = "it is no longer yours"


class ProducerSide:
    def __init__(self, context: BrokerContext, ending: Ending, now: float) -> None:
        self._context, self._ending = context, ending
        self._dispatcher, self._state, self._peers = context.dispatcher, context.state, context.peers
        self.weights: m.WeightsInfo | None = None
        """The weights for the engines: the newest, or those of the running evaluation."""
        self._reporting: dict[bytes, Peer] = {}
        """Producers whose reports have not been processed or not been answered yet, by identity."""
        self._repeated_at = now
        self.connected_s = self.verifying_s = 0.0
        """Sum of the time that producers were connected, and of the part in which they only waited for verdicts, since
        this allocator process was started."""

    @property
    def version(self) -> int:
        """Newest policy version that the engines may have; -1 if there is none."""
        return self.weights.version if self.weights else -1

    # --- messages from producers ---

    def heartbeat(self, peer: Peer, message: m.Heartbeat, now: float) -> None:
        self._watch_outage(peer, message.outage, now)
        if message.version is not None and message.slots is not None:
            peer.slots, peer.version = max(0, message.slots), message.version
        if message.comparing and not self._state.comparing:
            if problem := self._dispatcher.judge_groups(message.comparing):
                self._ending.fail(problem, now)
            else:
                self.cancel_abandoned()

    def ask(self, peer: Peer, message: m.Ask) -> None:
        peer.slots, peer.version = max(0, message.slots), message.version

    def rollouts(self, peer: Peer, message: m.RolloutReport) -> None:
        """Take messages of rollouts in the order of their numbers, each once. After a gap, the producer is told the
        number of the last message taken, and sends the later ones again."""
        if message.seq == peer.last_seq + 1:
            peer.last_seq = message.seq
            peer.reports += message.rollouts
        self._reporting[peer.identity] = peer

    def take_reports(self, now: float) -> bool:
        """Process the rollouts that producers have reported since the last call, because that is cheaper for many at
        once. Return whether any of them has a score."""
        if not self._reporting:
            return False
        context, stop, scored = self._context, self._ending.message, False
        interrupted = stop is not None and (not stop.final or bool(self._state.last))
        for peer in self._reporting.values():
            if peer.last_seq > self._state.last_seq.get(peer.key, 0):  # also for a message without rollouts
                reports, peer.reports = peer.reports, []
                self._dispatcher.samples.see(reports, self._state)
                for problem in self._dispatcher.receive(peer, reports, context.seconds(now), stopping=interrupted):
                    context.refuse(problem)
                context.progress_at = now
                scored = scored or any(isinstance(report.outcome, Scored) for report in reports)
            context.send(peer.identity, m.Received(seq=peer.last_seq))
        self._reporting.clear()
        return scored

    def _watch_outage(self, peer: Peer, outage: m.RewardOutage | None, now: float) -> None:
        if outage and outage.fatal:
            self._ending.fail(outage.reason, now)
        elif outage and not peer.outage:
            log.warning("%s waits for its reward: %s", peer.label, outage.reason)
        elif peer.outage and not outage and not self._ending.message:
            log.info("the reward of %s works again", peer.label)
        peer.outage = outage

    # --- weights and work ---

    def announce_weights(self, newest: m.Published) -> None:
        evaluated = pinned_version(self._state)
        weights = next((one for one in newest.pinned if one.version == evaluated), newest.weights)
        if weights != self.weights:
            self.weights = weights
            set_version(weights.version)
            for producer in self._peers.of("producer"):
                self._context.send(producer.identity, m.NewWeights(weights=weights))

    def hand_out_work(self, now: float) -> None:
        self._cancel_closed_groups()
        self._dispatcher.estimate_length(self._context.seconds(now))
        for peer, order in self._dispatcher.dispatch(self._ready(), now):
            self._context.send(peer.identity, order)
            self._context.progress_at = now

    def _ready(self) -> list[Peer]:
        """Return the producers that may get work. Those of vLLM servers may share one, so an evaluation waits until
        none of them can still load older weights into it."""
        producers, evaluation = self._peers.of("producer"), self._state.evaluation.current
        if evaluation and self._context.config.producer.engine == "vllm-server":
            return [] if any(0 <= peer.version < evaluation.version for peer in producers) else producers
        return producers

    # --- leases ---

    def take_over(self, peer: Peer, replaced: Peer | None, hello: m.Hello, now: float) -> None:
        """After a producer's hello, compare the work that it has in flight with its leases, and commit the
        differences."""
        peer.last_seq = self._state.last_seq.get(peer.key, 0)
        if replaced is not None and replaced.identity == peer.identity:
            peer.leases = replaced.leases
        elif replaced is not None:
            self._dispatcher.release(replaced, "started again", self._context.seconds(now))
        lost, foreign = peer.reconcile(hello.in_hand, now)
        self._expire_lost(peer, lost, now)
        self._cancel(peer, foreign, NOT_YOURS)

    def tick(self, now: float, elapsed: float) -> None:
        """End the leases of stuck and lost rollouts. `elapsed` is the time since the last call."""
        context, stream = self._context, self._context.config.stream
        for peer in self._peers.of("producer"):
            stalled = self._dispatcher.stalled(peer, now)
            why = f"no new token or other progress for stream.progress_s = {stream.progress_s:g} s"
            self._dispatcher.expire(peer, stalled, why, context.seconds(now))
            if stalled:
                context.progress_at = now  # the next attempts get their time
                self._cancel(peer, (lease.rollout_id for lease in stalled), "no progress")
            self._expire_lost(peer, peer.lost_leases(now, stream.silence_s), now)
            self.connected_s += elapsed
            self.verifying_s += elapsed * (peer.waiting_for == "verdicts")
        if now - self._repeated_at > stream.silence_s:
            self._repeat(now)

    def cancel_abandoned(self) -> None:
        """Take back the rollouts of an evaluation that begins again."""
        for peer in self._peers.all():
            abandoned = sorted(peer.leases.keys() - self._state.owners.keys())
            for rollout_id in abandoned:
                peer.lose(peer.leases[rollout_id])
            self._cancel(peer, abandoned, "its evaluation begins again")

    def _cancel_closed_groups(self) -> None:
        over, self._dispatcher.cancel = self._dispatcher.cancel, set()
        for peer in self._peers.of("producer") if over else ():
            closed = (rollout_id for rollout_id, lease in peer.leases.items() if (rollout_id, lease.attempt) in over)
            self._cancel(peer, closed, "its group has closed")

    def _repeat(self, now: float) -> None:
        """Send again what producers have not acted on, as it may have been lost with a connection."""
        self._repeated_at = now
        for peer in self._peers.of("producer"):
            if self.weights and peer.version < self.weights.version:
                self._context.send(peer.identity, m.NewWeights(weights=self.weights))
            self._cancel(peer, sorted({rollout_id for rollout_id, _ in peer.owed} - peer.leases.keys()), NOT_YOURS)

    def _expire_lost(self, peer: Peer, lost: Sequence[Lease], now: float) -> None:
        self._dispatcher.expire(peer, lost, "the order was lost", self._context.seconds(now), interrupted=True)
        peer.owed.difference_update((lease.rollout_id, lease.attempt) for lease in lost)

    def _cancel(self, peer: Peer, rollout_ids: Iterable[int], reason: str) -> None:
        if works := tuple(rollout_ids):
            self._context.send(peer.identity, m.Cancel(works=works, reason=reason))
