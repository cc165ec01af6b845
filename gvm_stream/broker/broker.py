"""The broker: a state machine between the peers' messages and the allocator library.

It does no input or output itself. `receive` takes messages and `tick` takes the time; `advance` then does what has
become possible. Outgoing messages are put into `outbox`, and `dispatcher.take_changes` returns the changes to store.
A message in the outbox may be sent once the changes before it are on disk.

A run has these phases: the learner publishes its first weights and producers load them; a held-out evaluation;
training; the final evaluation; stop. A run that ends early goes through the same stop. Every process may die and come
back: a producer's work goes to other producers, a learner continues from its newest checkpoint, and the allocator from
its journal.

This module passes each message to the part that it concerns: `roster`, `producer_side`, `learner_side` or `ending`.
"""

from __future__ import annotations

import logging

from gvm_stream.broker import status
from gvm_stream.broker.history.problems import hopeless
from gvm_stream.broker.history.suspects import repeated_answers, rows_to_check
from gvm_stream.broker.parts import BrokerParts
from gvm_stream.broker.peers.leases import Peer
from gvm_stream.stream.protocol import messages as m
from gvm_stream.stream.report.schema import RunReport

log = logging.getLogger(__name__)

LastWords = m.RolloutReport | m.Published | m.StepDone | m.Checkpointed | m.Goodbye
"""Messages that count although the sender's connection is gone: it may have sent them just before its end."""


class Broker(BrokerParts):
    """The reaction of a run to every message, and to the passing of time."""

    def receive(self, identity: bytes, message: m.ToAllocator, now: float) -> None:
        """Take a message from the peer with this identity."""
        if isinstance(message, m.Hello):
            self._take_reports(now)
            self.roster.hello(identity, message, now)
            return
        peer, learner = self.peers.get(identity), self.roster.last_learner
        if isinstance(message, m.Goodbye) and learner and learner.identity == identity:
            peer = learner
        if peer is None or peer.joined_at is None:
            self.context.send(identity, m.Unknown())
            if peer is None or peer.inherited or not isinstance(message, LastWords):
                return
        peer.last_seen_at = now
        if isinstance(message, m.RolloutReport) and peer.role == "producer":
            self.producers.rollouts(peer, message)
            return
        self._take_reports(now)
        match message:
            case m.Heartbeat():
                self._heartbeat(peer, message, now)
            case m.StatusRequest():
                self.context.send(identity, self.status(now))
            case m.Goodbye():
                self.roster.goodbye(peer, message, now)
            case m.Ask() if peer.role == "producer":
                self.producers.ask(peer, message)
            case m.Loaded() if peer.role == "producer":
                peer.version = message.version
                self.roster.starting(peer, now)
            case m.Published() | m.BatchRequest() | m.StepDone() | m.Checkpointed() if peer.role == "learner":
                self.learner.receive(peer, message, now)
            case _:
                self.refuse(f"{peer.label} sent {type(message).__name__}, which is not for its role")

    def tick(self, now: float) -> None:
        """Find dead peers, stuck rollouts and a run without progress, which only the time reveals. Call this about once
        per heartbeat."""
        context = self.context
        elapsed, self.ticked_at = now - self.ticked_at, now
        self._take_reports(now)
        self.roster.tick(now)
        self.producers.tick(now, elapsed)
        self.ending.repeat(now)
        idle_s = 0.0 if self.stopping else now - context.progress_at
        if idle_s > self.config.stream.progress_s:
            self.fail(self.stalls.failure(self.waits(now)), now)
        self.alive = self.stalls.heartbeat(idle_s, lambda: self.waits(now))
        if problem := context.crash_loops.problem(now) or hopeless(context.state.record):
            self.fail(problem, now)
        self.dispatcher.tally.show(context.metrics)
        status.export(self, context.metrics, now, elapsed)

    def advance(self, now: float) -> None:
        """Do whatever the state allows: hand out work and batches, or end the run."""
        self._advance(now)
        self.time.look(now)

    def _advance(self, now: float) -> None:
        state = self.dispatcher.state
        self._take_reports(now)
        if self.stopping or self.learner.newest is None:
            return
        self.producers.announce_weights(self.learner.newest)
        if state.allocator.exhausted and state.steps != state.allocator.committed_steps:
            self.fail("no rollout of any prompt can be made: all prompts are quarantined (see the log)", now)
        elif state.evaluation.current is None and self.learner.has_finished:
            self.dispatcher.end()
            self.ending.finish(now)
        else:
            self.producers.hand_out_work(now)
            self.learner.hand_out_batch(now)

    def unreachable(self, identity: bytes, now: float) -> None:
        """Note that a message could not be sent because the peer's connection is gone. If the peer comes back, it has
        missed messages and must say hello again."""
        peer = self.peers.get(identity)
        if peer is not None and peer.joined_at is not None:
            peer.joined_at, peer.unreachable_at = None, now

    def _take_reports(self, now: float) -> None:
        if self.producers.take_reports(now):
            self.context.crash_loops.reset("producer")
            if self.learner.wanted is not None:
                self.context.crash_loops.reset("learner")

    def _heartbeat(self, peer: Peer, message: m.Heartbeat, now: float) -> None:
        peer.waiting_for = message.waiting_for
        if peer.role == "producer":
            self.producers.heartbeat(peer, message, now)
            self.time.heartbeat(message)
        self.dispatcher.costs.observe_heartbeat(peer.key, message)
        working = peer.role == "learner" and not message.waiting_for
        if working:
            self.context.crash_loops.reset("producer")
        if peer.renew_leases(message.running, now, set(message.advancing)) or working or peer.outage:
            self.context.progress_at = now
        elif peer.role != "observer" and message.busy:
            self.roster.starting(peer, now)

    # --- status and report ---

    def waits(self, now: float) -> tuple[m.Wait, ...]:
        """Return what the run and its processes wait for."""
        return status.timed_waits(self, now)

    def status(self, now: float) -> m.Status:
        return status.status(self, now)

    def report(self, now: float) -> RunReport:
        """Return the content of report.json. Call this once the run is done."""
        state, report = self.dispatcher.state, status.report(self, now)
        report["heldout_prompts"] = len(state.evaluation.prompts)
        report["heldout_fitted"] = state.evaluation_size.prompts
        report["set_aside"] = len(state.unscorable.set_aside)
        report["rows_to_check"] = rows_to_check(state, self.prompts)
        report["repeated_answers"] = repeated_answers(state)
        report["time"] = self.time.report(now)
        return report
