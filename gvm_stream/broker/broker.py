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
from collections.abc import Mapping

from gvm_stream.broker import status
from gvm_stream.broker.context import BrokerContext
from gvm_stream.broker.costs.time_parts import TimeParts
from gvm_stream.broker.dispatch.dispatcher import Dispatcher
from gvm_stream.broker.history.problems import hopeless
from gvm_stream.broker.history.record import SUPERSEDED
from gvm_stream.broker.history.suspects import rows_to_check
from gvm_stream.broker.peers.learner_side import LearnerSide
from gvm_stream.broker.peers.leases import Peer
from gvm_stream.broker.peers.producer_side import ProducerSide
from gvm_stream.broker.peers.roster import Roster
from gvm_stream.broker.status import WaitClock
from gvm_stream.broker.stopping.ending import Ending
from gvm_stream.broker.stopping.stalls import Stalls
from gvm_stream.broker.storage.spool import Saved
from gvm_stream.config import Config
from gvm_stream.errors import ConfigError
from gvm_stream.stream.metrics import Metrics
from gvm_stream.stream.protocol import messages as m
from gvm_stream.stream.report.schema import RunReport
from gvm_stream.tasks.data.prompt_store import left_out
from gvm_stream.tasks.data.prompts import PromptSet

log = logging.getLogger(__name__)

LastWords = m.RolloutReport | m.Published | m.StepDone | m.Checkpointed | m.Goodbye
"""Messages that count although the sender's connection is gone: it may have sent them just before its end."""


class Broker:
    """The state of a run and of its peers, and the reaction to every message."""

    def __init__(
        self,
        config: Config,
        shared_config: dict[str, str],
        prompts: PromptSet,
        metrics: Metrics,
        *,
        run: str,
        now: float,
        saved: Saved | None,
        before: Config | None = None,
        reward_code: str = "",
        identity: m.RunIdentity | None = None,
        earlier_time: Mapping[str, float] | None = None,
    ) -> None:
        """Continue from `saved` if it holds anything. With None, no journal is kept. `before` is the configuration that
        the run had until now; None means the same. `reward_code` is that of `RunFingerprints`, and
        `earlier_time` that of `read_parts`.
        With an `identity`, processes of other runs are refused. Raise StreamError if `saved` does not fit this run."""
        self.config, self.run = config, run
        self.dispatcher = Dispatcher(config, prompts, metrics, durable=saved is not None)
        if saved is not None:
            self.dispatcher.restore(saved, prompts, before or config)
        self.dispatcher.read_reward_code(reward_code)
        if (step := self.dispatcher.state.record.superseded) >= 0:
            log.warning(SUPERSEDED.format(step))
        if problem := self.dispatcher.judge_groups(prompts.comparing):
            raise ConfigError(problem)
        self.prompts, self.left_out = prompts, left_out(prompts, config.eval.prompts)

        self.context = context = BrokerContext(config, self.dispatcher, metrics, now)
        self.ending = ending = Ending(context, now)
        self.producers = ProducerSide(context, ending, now)
        self.learner = LearnerSide(context, ending, self.producers)
        self.roster = Roster(
            context, ending, self.producers, self.learner, run=run, shared_config=shared_config, identity=identity
        )
        self.roster.await_owners(now)

        self.peers, self.outbox, self.replays = context.peers, context.outbox, self.learner.replays
        self.samples = self.dispatcher.samples
        self.refuse, self.seconds = context.refuse, context.seconds
        self.stop, self.fail, self.done = ending.stop, ending.fail, ending.done
        self.alive = m.Alive()
        """The next heartbeat for the peers."""
        self.spool_bytes = self.spool_waiting = 0
        """Size of the spool in bytes and number of turns that wait to be written; `broker.storage.writer` sets both."""
        self._stalls = Stalls(context.peers, context.crash_loops, config.stream)
        self._waiting, self._ticked_at = WaitClock(), now
        self.time = TimeParts(self, now, earlier_time or {})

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
        elapsed, self._ticked_at = now - self._ticked_at, now
        self._take_reports(now)
        self.roster.tick(now)
        self.producers.tick(now, elapsed)
        self.ending.repeat(now)
        idle_s = 0.0 if self.stopping else now - context.progress_at
        if idle_s > self.config.stream.progress_s:
            self.fail(self._stalls.failure(self.waits(now)), now)
        self.alive = self._stalls.heartbeat(idle_s, lambda: self.waits(now))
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

    @property
    def stopping(self) -> m.Stop | None:
        return self.ending.message

    @property
    def failure(self) -> str:
        return self.ending.failure

    @property
    def version(self) -> int:
        """Newest policy version that the engines may have; -1 if there is none."""
        return self.producers.weights.version if self.producers.weights else -1

    def waits(self, now: float) -> tuple[m.Wait, ...]:
        """Return what the run and its processes wait for."""
        return self._waiting.since(status.waits(self), now)

    def status(self, now: float) -> m.Status:
        return status.status(self, now)

    def report(self, now: float) -> RunReport:
        """Return the content of report.json. Call this once the run is done."""
        state, report = self.dispatcher.state, status.report(self, now)
        report["heldout_prompts"] = len(state.evaluation.prompts)
        report["heldout_fitted"] = state.evaluation_size.prompts
        report["set_aside"] = len(state.unscorable.set_aside)
        report["rows_to_check"] = rows_to_check(state, self.prompts)
        report["time"] = self.time.report(now)
        return report
