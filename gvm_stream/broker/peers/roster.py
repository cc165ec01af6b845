"""Who takes part in the run: peers join with a hello, and leave with a goodbye or when they are taken for dead."""

from __future__ import annotations

import logging

from gvm_stream.broker.context import BrokerContext
from gvm_stream.broker.peers.joining import check_hello, check_same_run, first_batch
from gvm_stream.broker.peers.learner_side import LearnerSide
from gvm_stream.broker.peers.leases import Peer, absent_producer
from gvm_stream.broker.peers.producer_side import ProducerSide
from gvm_stream.broker.peers.successors import Successors
from gvm_stream.broker.stopping.ending import Ending
from gvm_stream.errors import StreamError
from gvm_stream.stream.protocol import messages as m

log = logging.getLogger(__name__)


class Roster:
    def __init__(
        self,
        context: BrokerContext,
        ending: Ending,
        producers: ProducerSide,
        learner: LearnerSide,
        *,
        run: str,
        shared_config: dict[str, str],
        identity: m.RunIdentity | None,
    ) -> None:
        self._context, self._ending, self._producers, self._learner = context, ending, producers, learner
        self._run, self._shared_config, self._identity = run, shared_config, identity
        self._state, self._peers = context.state, context.peers
        self._successors = Successors(context.peers, context.config.stream.silence_s)
        self.last_learner: Peer | None = None
        """The learner that has joined last, also if it has been taken for dead."""
        self.expected_producers = 0
        """Number of producers that would be connected if none had died."""
        self.unaccounted_tokens = 0
        """Number of tokens that producers have generated and not reported, according to their goodbyes."""

    def await_owners(self, now: float) -> None:
        """After a restart, expect a hello from every producer that has work in flight. A producer that stays silent is
        taken for dead."""
        rollout_ids: dict[str, dict[int, int]] = {}
        for rollout_id, owner in self._state.owners.items():
            rollout_ids.setdefault(owner, {})[rollout_id] = self._state.attempt_of(rollout_id)
        for owner, in_flight in rollout_ids.items():
            self._peers.add(absent_producer(owner, in_flight, now))

    def hello(self, identity: bytes, hello: m.Hello, now: float) -> None:
        peer = Peer(identity, hello.role, hello.name, hello.epoch, last_seen_at=now, joined_at=now, started_at=now)
        try:
            differences = check_same_run(hello, self._identity) if self._identity else ""
            check_hello(identity, hello, self._shared_config)
            if self._successors.must_wait(identity, hello, now):
                return
            next_step = first_batch(hello, self._state) if hello.role == "learner" else 0
            replaced = self._peers.add(peer)
        except StreamError as error:
            self._refuse(identity, hello, str(error))
            return
        self._context.send(identity, self._welcome(next_step))
        if hello.role == "producer":
            self._producers.take_over(peer, replaced, hello, now)
            self.expected_producers = max(self.expected_producers, len(self._peers.of("producer")))
        elif hello.role == "learner":
            self.last_learner = peer
            if differences:
                log.warning("the learner has other settings than the allocator and config.json: %s", differences)
            self._learner.joined(hello)
            if next_step < (committed := self._state.allocator.committed_steps):
                log.info("%s continues after batch %d and trains again up to %d", peer.label, next_step, committed)
        if hello.role != "observer":
            if replaced is not None and replaced.identity != identity:
                self._context.dispatcher.process_lost(hello.role)
                self._context.crash_loops.left(replaced, "started again", now)
            if not replaced or replaced.identity != identity or replaced.joined_at is None:  # not a repeated hello
                log.info("%s has joined%s", peer.label, " again" if replaced else "")
            self.starting(peer, now)
        if self._ending.message:
            self._context.send(identity, self._ending.message)

    def starting(self, peer: Peer, now: float) -> None:
        """Count joining and loading as progress, unless they cannot help the run."""
        learner_gone = self.last_learner is not None and not self._peers.of("learner")
        if not (learner_gone or self._context.crash_loops.too_late(peer)):
            self._context.progress_at = now

    def goodbye(self, peer: Peer, goodbye: m.Goodbye, now: float) -> None:
        if peer.role != "observer":
            log.info("%s has left: %s", peer.label, goodbye.reason)
        if peer.role == "producer" and (unaccounted := goodbye.generated_tokens - self._state.reported[peer.key]):
            log.error("%s generated %d tokens more than it reported", peer.label, unaccounted)
            self.unaccounted_tokens += unaccounted
        self._leave(peer, f"left: {goodbye.reason}", now)
        self.expected_producers -= peer.role == "producer" and not goodbye.failed
        if goodbye.failed:
            reason = f"{peer.label} cannot continue: {goodbye.reason}"
            self._ending.fail(reason, now)
            if peer.role == "learner":  # also in a run that is stopping, whose last checkpoint is missing then
                self._ending.failure = self._ending.failure or reason

    def tick(self, now: float) -> None:
        """Remove dead peers, and decide on the processes that wait to replace one."""
        for peer, why in self._peers.dead(now, self._context.config.stream):
            if peer.role != "observer":
                log.warning("%s is taken for dead: %s", peer.label, why)
                self._context.dispatcher.process_lost(peer.role)
            if peer.role == "learner":
                self._ending.learner_died(now)
            self._leave(peer, why, now)
        for identity, hello, admitted in self._successors.decided(now):
            if admitted:
                self.hello(identity, hello, now)
            else:
                whom = "learner" if hello.role == "learner" else f"producer with --name {hello.name}"
                self._refuse(identity, hello, f"the run has a {whom} already, which is alive; stop that first")

    def _welcome(self, next_step: int) -> m.Welcome:
        state = self._state
        return m.Welcome(
            run=self._run,
            next_step=next_step,
            settled=state.allocator.committed_steps,
            weights=self._producers.weights,
            steps=state.steps if state.last else None,
            version=state.newest_version,
            evaluate_every=self._context.config.eval.every_steps if state.evaluation.prompts else 0,
            run_id=self._identity.stored_id if self._identity else "",
            reward_code=state.reward_code,
        )

    def _refuse(self, identity: bytes, hello: m.Hello, reason: str) -> None:
        log.warning("%s %s refused: %s", hello.role, hello.name, reason)
        self._context.send(identity, m.Refused(reason=reason))

    def _leave(self, peer: Peer, why: str, now: float) -> None:
        context = self._context
        if self._peers.remove(peer.identity) and peer.role != "observer":
            context.crash_loops.left(peer, why, now)
        context.dispatcher.release(peer, why, context.seconds(now), stopping=bool(self._ending.message))
        if peer.role == "learner":
            self._learner.wanted = None
