"""The broker: a state machine between the peers' messages and the allocator library.

It does no input or output itself. `receive` takes messages and `tick` takes the time; `advance` then does what has
become possible. Outgoing messages are put into `outbox`, and `dispatcher.take_changes` returns the changes to store.
A message in the outbox may be sent once the changes before it are on disk.

A run has these phases: the learner publishes its first weights and producers load them; a held-out evaluation;
training; the final evaluation; stop. A run that ends early goes through the same stop. Every process may die and come
back: a producer's work goes to other producers, a learner continues from its newest checkpoint, and the allocator from
its journal.
"""

from __future__ import annotations

import logging
from collections import Counter, deque

from gvm_stream.allocator.types import Scored
from gvm_stream.broker import status
from gvm_stream.broker.budgets import ALL_DONE
from gvm_stream.broker.crash_loops import CrashLoops
from gvm_stream.broker.dispatcher import Dispatcher
from gvm_stream.broker.history.record import SUPERSEDED
from gvm_stream.broker.joining import check_hello, check_same_run, first_batch
from gvm_stream.broker.peers import Peer, PeerTable, absent_producer
from gvm_stream.broker.spool import Saved
from gvm_stream.broker.stalls import Stalls
from gvm_stream.broker.status import WaitClock
from gvm_stream.broker.successors import Successors
from gvm_stream.config import Config
from gvm_stream.data.prompts import PromptSet
from gvm_stream.data.store import left_out
from gvm_stream.errors import ConfigError, StreamError
from gvm_stream.metrics import Metrics
from gvm_stream.metrics.health import PATIENCE_S
from gvm_stream.processes.logs import set_version
from gvm_stream.wire import messages as m
from gvm_stream.wire.report import RunReport

log = logging.getLogger(__name__)

STOP_GRACE_S = 10.0
"""Time that producers have to say goodbye after a stop. The learner has up to an hour while it works, because it
finishes its batch and saves a checkpoint."""
LEARNER_RESTART_S = 45.0
"""Time that a learner which has died during the goodbyes has to come back."""

FromProducer = m.Ask | m.Loaded
FromLearner = m.Published | m.BatchRequest | m.StepDone | m.Checkpointed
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
    ) -> None:
        """Continue from `saved` if it holds anything. With None, no journal is kept. `before` is the configuration that
        the run had until now; None means the same. `reward_code` is that of `RunFingerprints`.
        With an `identity`, processes of other runs are refused. Raise StreamError if `saved` does not fit this run."""
        self.config, self._shared_config, self._metrics, self.run = config, shared_config, metrics, run
        self.dispatcher = Dispatcher(config, prompts, metrics, durable=saved is not None)
        if saved is not None:
            self.dispatcher.restore(saved, prompts, before or config)
        self.dispatcher.read_reward_code(reward_code)
        if (step := self.dispatcher.state.record.superseded) >= 0:
            log.warning(SUPERSEDED.format(step))
        if problem := self.dispatcher.judge_groups(prompts.comparing):
            raise ConfigError(problem)
        self.left_out, self.sampled = left_out(prompts, config.eval.prompts), prompts.sampled
        self.samples = self.dispatcher.samples
        self.peers = PeerTable()
        self._identity = identity
        self._successors = Successors(self.peers, config.stream.silence_s)
        self._crash_loops = CrashLoops(self.peers, config.stream.progress_s)
        self._stalls = Stalls(self.peers, self._crash_loops, config.stream)
        self.alive = m.Alive()
        """The next heartbeat for the peers."""
        self._learner: Peer | None = None
        """The learner that has joined last, also if it has been taken for dead."""
        self.outbox: deque[tuple[bytes, m.ToPeer]] = deque()
        self.replays: deque[tuple[bytes, int]] = deque()
        """Committed batches to send again, as (identity of the learner, batch)."""
        self.failure = ""
        """Why the run failed; empty if it has not failed."""
        self.weights: m.WeightsInfo | None = None
        """The weights for the engines: the newest, or those of the running evaluation."""
        self._newest: m.Published | None = None
        self.wanted: int | None = None
        """Batch that the learner waits for; None if it waits for none."""
        self.checkpoints: tuple[int, ...] = ()
        """Number of batches trained on before each complete checkpoint of the learner."""
        self._reporting: dict[bytes, Peer] = {}
        """Producers whose reports have not been processed or not been answered yet, by identity."""
        self.refused = 0
        self.lost: Counter[str] = Counter()
        """Number of processes that died, by role, since this allocator process was started."""
        self.expected_producers = 0
        """Number of producers that would be connected if none had died."""
        self.spool_bytes = self.spool_waiting = 0
        """Size of the spool in bytes and number of turns that wait to be written; `broker.writer` sets both."""
        self.seconds_before = self.dispatcher.state.seconds
        """Duration of the run before this allocator process was started."""
        self._started_at = self._ticked_at = self._repeated_at = self.progress_at = now
        self.connected_s = self.verifying_s = 0.0
        """Sum of the time that producers were connected, and of the part in which they only waited for verdicts, since
        this allocator process was started."""
        self.stopping: m.Stop | None = None
        self._stopped_at = 0.0
        self._linger_s = 0.0
        """Shortest time between a stop and the end of the allocator."""
        self.unaccounted_tokens = 0
        self.waiting = WaitClock()
        self._await_owners(now)
        if self.dispatcher.state.ended:  # a peer that has not been told of the end says hello within this time
            self._linger_s = config.stream.silence_s
            self._end(now)

    # --- messages, time and broken connections ---

    def receive(self, identity: bytes, message: m.ToAllocator, now: float) -> None:
        """Take a message from the peer with this identity."""
        if isinstance(message, m.Hello):
            self._take_reports(now)
            self._hello(identity, message, now)
            return
        peer = self.peers.get(identity)
        if isinstance(message, m.Goodbye) and self._learner and self._learner.identity == identity:
            peer = self._learner
        if peer is None or peer.joined_at is None:
            self._send(identity, m.Unknown())
            if peer is None or peer.inherited or not isinstance(message, LastWords):
                return
        peer.last_seen_at = now
        if isinstance(message, m.RolloutReport) and peer.role == "producer":
            self._rollouts(peer, message)
            return
        self._take_reports(now)
        match message:
            case m.Heartbeat():
                self._heartbeat(peer, message, now)
            case m.StatusRequest():
                self._send(identity, self.status(now))
            case m.Goodbye():
                self._goodbye(peer, message, now)
            case m.Ask() | m.Loaded() if peer.role == "producer":
                self._from_producer(peer, message, now)
            case m.Published() | m.BatchRequest() | m.StepDone() | m.Checkpointed() if peer.role == "learner":
                self._from_learner(peer, message, now)
            case _:
                self.refuse(f"{peer.label} sent {type(message).__name__}, which is not for its role")

    def refuse(self, why: str) -> None:
        """Count and log a message that cannot be used. Such a message never ends the service."""
        log.warning("message refused: %s", why)
        self.refused += 1
        self._metrics.count("gvm_messages_refused")

    def tick(self, now: float) -> None:
        """Find dead peers, stuck rollouts and a run without progress, which only the time reveals. Call this about once
        per heartbeat."""
        stream = self.config.stream
        self._take_reports(now)
        for peer, why in self.peers.dead(now, stream):
            if peer.role != "observer":
                log.warning("%s is taken for dead: %s", peer.label, why)
                self.lost[peer.role] += 1
            if peer.role == "learner" and self.stopping and self.stopping.final:  # it may not have saved the best model
                self._linger_s = now - self._stopped_at + LEARNER_RESTART_S
            self._leave(peer, why, now)
        for identity, hello, admitted in self._successors.decided(now):
            if admitted:
                self._hello(identity, hello, now)
            else:
                whom = "learner" if hello.role == "learner" else f"producer with --name {hello.name}"
                self._refuse_hello(identity, hello, f"the run has a {whom} already, which is alive; stop that first")
        for peer in self.peers.of("producer"):
            stalled = self.dispatcher.stalled(peer, now)
            why = f"no new token or other progress for stream.progress_s = {stream.progress_s:g} s"
            self.dispatcher.expire(peer, stalled, why, self.seconds(now))
            if stalled:
                self.progress_at = now  # the next attempts get their time
                self._send(peer.identity, m.Cancel(works=tuple(s.rollout_id for s in stalled), reason="no progress"))
            lost = peer.lost_leases(now, stream.silence_s)
            self.dispatcher.expire(peer, lost, "the order was lost", self.seconds(now), interrupted=True)
            peer.owed.difference_update((lease.rollout_id, lease.attempt) for lease in lost)
        if now - self._repeated_at > stream.silence_s:
            self._repeat(now)
        idle_s = 0.0 if self.stopping else now - self.progress_at
        if idle_s > stream.progress_s:
            self.fail(self._stalls.failure(self.waits(now)), now)
        self.alive = self._stalls.heartbeat(idle_s, lambda: self.waits(now))
        if problem := self._crash_loops.problem(now) or self.dispatcher.state.record.hopeless():
            self.fail(problem, now)
        elapsed, self._ticked_at = now - self._ticked_at, now
        producers = self.peers.of("producer")
        self.connected_s += elapsed * len(producers)
        self.verifying_s += elapsed * sum(peer.waiting_for == "verdicts" for peer in producers)
        self.dispatcher.tally.show(self._metrics)
        status.export(self, self._metrics, now, elapsed)

    def _repeat(self, now: float) -> None:
        """Send again what peers have not acted on, as it may have been lost with a connection."""
        self._repeated_at = now
        for peer in self.peers.of("producer"):
            if self.weights and peer.version < self.weights.version:
                self._send(peer.identity, m.NewWeights(weights=self.weights))
            if owed := sorted({rollout_id for rollout_id, _ in peer.owed} - peer.leases.keys()):
                self._send(peer.identity, m.Cancel(works=tuple(owed), reason="it is no longer yours"))
        if self.stopping:
            self._broadcast(self.stopping)

    def unreachable(self, identity: bytes, now: float) -> None:
        """Note that a message could not be sent because the peer's connection is gone. If the peer comes back, it has
        missed messages and must say hello again."""
        peer = self.peers.get(identity)
        if peer is not None and peer.joined_at is not None:
            peer.joined_at, peer.unreachable_at = None, now

    # --- joining and leaving ---

    def _await_owners(self, now: float) -> None:
        """After a restart, expect a hello from every producer that has work in flight. A producer that stays silent is
        taken for dead."""
        rollout_ids: dict[str, dict[int, int]] = {}
        for rollout_id, owner in self.dispatcher.state.owners.items():
            rollout_ids.setdefault(owner, {})[rollout_id] = self.dispatcher.state.attempt_of(rollout_id)
        for owner, in_flight in rollout_ids.items():
            self.peers.add(absent_producer(owner, in_flight, now))

    def _hello(self, identity: bytes, hello: m.Hello, now: float) -> None:
        peer = Peer(identity, hello.role, hello.name, hello.epoch, last_seen_at=now, joined_at=now, started_at=now)
        try:
            differences = check_same_run(hello, self._identity) if self._identity else ""
            check_hello(identity, hello, self._shared_config)
            if self._successors.must_wait(identity, hello, now):
                return
            next_step = first_batch(hello, self.dispatcher.state) if hello.role == "learner" else 0
            replaced = self.peers.add(peer)
        except StreamError as error:
            self._refuse_hello(identity, hello, str(error))
            return
        state = self.dispatcher.state
        committed, steps = state.allocator.committed_steps, state.steps if state.last else None
        welcome = m.Welcome(
            run=self.run,
            next_step=next_step,
            settled=committed,
            weights=self.weights,
            steps=steps,
            version=state.newest_version,
            evaluate_every=self.config.eval.every_steps if state.evaluation.prompts else 0,
            run_id=self._identity.stored_id if self._identity else "",
            reward_code=state.reward_code,
        )
        self._send(identity, welcome)
        if hello.role == "producer":
            peer.last_seq = self.dispatcher.state.last_seq.get(peer.key, 0)
            self._take_over(peer, replaced, hello, now)
            self.expected_producers = max(self.expected_producers, len(self.peers.of("producer")))
        elif hello.role == "learner":
            self._learner, self.wanted, self.checkpoints = peer, None, hello.checkpoints
            if differences:
                log.warning("the learner has other settings than the allocator and config.json: %s", differences)
            # The learner is at most one batch ahead of what is committed.
            lost = max(hello.checkpoints, default=0) - 1 - committed if hello.step is None else 0
            if lost > 0 and not self.lost_batches:
                self.dispatcher.lose(lost)
            if next_step < committed:
                log.info(
                    "learner %s continues after batch %d and trains again up to %d", hello.name, next_step, committed
                )
        if hello.role != "observer":
            if replaced is not None and replaced.identity != identity:
                self.lost[hello.role] += 1
                self._crash_loops.left(replaced, "started again", now)
            if not replaced or replaced.identity != identity or replaced.joined_at is None:  # not a repeated hello
                log.info("%s %s has joined%s", hello.role, hello.name, " again" if replaced else "")
            self._starting(peer, now)
        if self.stopping:
            self._send(identity, self.stopping)

    def _refuse_hello(self, identity: bytes, hello: m.Hello, reason: str) -> None:
        log.warning("%s %s refused: %s", hello.role, hello.name, reason)
        self._send(identity, m.Refused(reason=reason))

    def _starting(self, peer: Peer, now: float) -> None:
        """Count joining and loading as progress, unless they cannot help the run."""
        learner_gone = self._learner is not None and not self.peers.of("learner")
        if not (learner_gone or self._crash_loops.too_late(peer)):
            self.progress_at = now

    def _take_over(self, peer: Peer, replaced: Peer | None, hello: m.Hello, now: float) -> None:
        """After a producer's hello, compare the work that it has in flight with its leases, and commit the
        differences."""
        if replaced is not None and replaced.identity == peer.identity:
            peer.leases = replaced.leases
        elif replaced is not None:
            self.dispatcher.release(replaced, "started again", self.seconds(now))
        lost, foreign = peer.reconcile(hello.in_hand, now)
        self.dispatcher.expire(peer, lost, "the order was lost", self.seconds(now), interrupted=True)
        peer.owed.difference_update((lease.rollout_id, lease.attempt) for lease in lost)
        if foreign:
            self._send(peer.identity, m.Cancel(works=tuple(foreign), reason="it is no longer yours"))

    def _goodbye(self, peer: Peer, goodbye: m.Goodbye, now: float) -> None:
        if peer.role != "observer":
            log.info("%s has left: %s", peer.label, goodbye.reason)
        reported = self.dispatcher.state.reported[peer.key]
        if peer.role == "producer" and goodbye.generated_tokens != reported:
            unaccounted = goodbye.generated_tokens - reported
            log.error("%s generated %d tokens more than it reported", peer.label, unaccounted)
            self.unaccounted_tokens += unaccounted
        self._leave(peer, f"left: {goodbye.reason}", now)
        self.expected_producers -= peer.role == "producer" and not goodbye.failed
        if goodbye.failed:
            reason = f"{peer.label} cannot continue: {goodbye.reason}"
            self.fail(reason, now)
            if peer.role == "learner":  # also in a run that is stopping, whose last checkpoint is missing then
                self.failure = self.failure or reason

    def _leave(self, peer: Peer, why: str, now: float) -> None:
        if self.peers.remove(peer.identity) and peer.role != "observer":
            self._crash_loops.left(peer, why, now)
        self.dispatcher.release(peer, why, self.seconds(now), stopping=bool(self.stopping))
        if peer.role == "learner":
            self.wanted = None

    # --- producers and learner ---

    def _heartbeat(self, peer: Peer, message: m.Heartbeat, now: float) -> None:
        peer.waiting_for = message.waiting_for
        if peer.role == "producer":
            self._watch_outage(peer, message.outage, now)
            if message.version is not None and message.slots is not None:
                peer.slots, peer.version = max(0, message.slots), message.version
        self.dispatcher.costs.observe_heartbeat(peer.key, message)
        found = message.comparing and not self.dispatcher.state.comparing and peer.role == "producer"
        if found and (problem := self.dispatcher.judge_groups(message.comparing)):
            self.fail(problem, now)
        elif found:
            self._cancel_abandoned()
        working = peer.role == "learner" and not message.waiting_for
        if working:
            self._crash_loops.reset("producer")
        if peer.renew_leases(message.running, now, set(message.advancing)) or working or peer.outage:
            self.progress_at = now
        elif peer.role != "observer" and message.busy:
            self._starting(peer, now)

    def _watch_outage(self, peer: Peer, outage: m.RewardOutage | None, now: float) -> None:
        if outage and outage.fatal:
            self.fail(outage.reason, now)
        elif outage and not peer.outage:
            log.warning("%s waits for its reward: %s", peer.label, outage.reason)
        elif peer.outage and not outage and not self.stopping:
            log.info("the reward of %s works again", peer.label)
        peer.outage = outage

    def _from_producer(self, peer: Peer, message: FromProducer, now: float) -> None:
        match message:
            case m.Ask(whole_groups=False) if message.slots and self.dispatcher.state.comparing:
                self._send(
                    peer.identity, m.Refused(reason="it cannot judge whole groups: use the same gvm-stream everywhere")
                )
            case m.Ask():
                peer.slots, peer.version = max(0, message.slots), message.version
            case m.Loaded():
                peer.version = message.version
                self._starting(peer, now)

    def _rollouts(self, peer: Peer, message: m.RolloutReport) -> None:
        """Take messages of rollouts in the order of their numbers, each once. After a gap, the producer is told the
        number of the last message taken, and sends the later ones again."""
        if message.seq == peer.last_seq + 1:
            peer.last_seq = message.seq
            peer.reports += message.rollouts
        self._reporting[peer.identity] = peer

    def _take_reports(self, now: float) -> None:
        """Process the rollouts that producers have reported since the last call, because that is cheaper for many at
        once."""
        if not self._reporting:
            return
        interrupted = self.stopping is not None and (not self.stopping.final or bool(self.dispatcher.state.last))
        for peer in self._reporting.values():
            if peer.last_seq > self.dispatcher.state.last_seq.get(peer.key, 0):  # also for a message without rollouts
                reports, peer.reports = peer.reports, []
                self.samples.see(reports, self.dispatcher.state)
                for problem in self.dispatcher.receive(peer, reports, self.seconds(now), stopping=interrupted):
                    self.refuse(problem)
                self.progress_at = now
                if any(isinstance(report.outcome, Scored) for report in reports):
                    self._crash_loops.reset("producer")
                    if self.wanted is not None:
                        self._crash_loops.reset("learner")
            self._send(peer.identity, m.Received(seq=peer.last_seq))
        self._reporting.clear()

    def _from_learner(self, peer: Peer, message: FromLearner, now: float) -> None:
        if peer.said.get(type(message)) != message:  # a learner that waits repeats itself, which is no progress
            peer.said[type(message)], self.progress_at = message, now
        match message:
            case m.Published():
                self._published(message)
            case m.BatchRequest():
                self._batch_wanted(peer, message.step)
            case m.StepDone():
                self._step_done(peer, message, now)
            case m.Checkpointed():
                self._checkpointed(peer, message)

    def _published(self, message: m.Published) -> None:
        if self._newest and message.weights.version <= self._newest.weights.version:
            return  # repeated after a hello
        pinned = tuple(weights.version for weights in message.pinned)
        self.dispatcher.published(message.weights.version, message.step, message.weights.checksum, pinned)
        self._cancel_abandoned()
        self._newest = message
        self._announce_weights(message)

    def _announce_weights(self, newest: m.Published) -> None:
        evaluated = self.dispatcher.state.pinned_version
        weights = next((one for one in newest.pinned if one.version == evaluated), newest.weights)
        if weights != self.weights:
            self.weights = weights
            set_version(weights.version)
            for producer in self.peers.of("producer"):
                self._send(producer.identity, m.NewWeights(weights=weights))

    def _checkpointed(self, peer: Peer, message: m.Checkpointed) -> None:
        committed = self.dispatcher.state.allocator.committed_steps
        if not message.steps or not all(0 <= step <= committed for step in message.steps):
            self.refuse(f"{peer.label} has checkpoints after batches {list(message.steps)}, {committed} are committed")
            return
        self.checkpoints = message.steps
        self.dispatcher.cover(message.steps)

    def _batch_wanted(self, peer: Peer, step: int) -> None:
        state = self.dispatcher.state
        if step < state.oldest_checkpoint_step:
            self.refuse(
                f"{peer.label} asks for batch {step}, all before {state.oldest_checkpoint_step} are in its checkpoints"
            )
        elif step < state.allocator.committed_steps:
            self.replays.append((peer.identity, step))
        else:
            self.wanted = step

    def _step_done(self, peer: Peer, done: m.StepDone, now: float) -> None:
        committed = self.dispatcher.state.allocator.committed_steps
        if done.step > committed:
            self.fail(f"the learner is done with batch {done.step}, the allocator stands after {committed}", now)
            return
        if done.step == committed:
            try:
                self.dispatcher.commit(done, self.seconds(now))
            except ValueError as error:
                self.fail(f"the learner's account of batch {done.step} does not fit: {error}", now)
                return
            self._crash_loops.reset("learner")
        else:
            self._metrics.count("gvm_batches_repeated")
        self._send(peer.identity, m.StepAck(step=done.step))

    # --- handing out work and batches, and ending the run ---

    def advance(self, now: float) -> None:
        """Do whatever the state allows: hand out work and batches, or end the run."""
        dispatcher, allocator = self.dispatcher, self.dispatcher.state.allocator
        self._take_reports(now)
        if self.stopping or self._newest is None:
            return
        self._announce_weights(self._newest)
        learners = self.peers.of("learner")
        steps = dispatcher.state.steps
        trained = steps == allocator.committed_steps
        if allocator.exhausted and not trained:
            self.fail("no rollout of any prompt can be made: all prompts are quarantined (see the log)", now)
            return
        # A restarted learner may have come to other weights, and it has yet to be told which were the best.
        saved = steps in self.checkpoints and any(m.Published in learner.said for learner in learners)
        if trained and saved and dispatcher.state.evaluation.current is None:
            self.dispatcher.end()
            self._end(now)
            return
        self._cancel_closed_groups()
        dispatcher.estimate_length(self.seconds(now))
        for peer, order in dispatcher.dispatch(self._ready_producers(), now):
            self._send(peer.identity, order)
            self.progress_at = now
        if dispatcher.state.waits_for_evaluation:
            return
        # The result of the previous batch may still be on its way, or lost. The learner repeats it while it waits.
        batch = (
            dispatcher.batch(self.wanted)
            if learners and not trained and self.wanted == allocator.committed_steps
            else None
        )
        if batch is not None and (problem := dispatcher.stuck()):
            self.fail(problem, now)
        elif batch is not None:
            batch = dispatcher.hand_out(batch, self.seconds(now))
            if not dispatcher.state.waits_for_evaluation:  # it may have become the last
                self.wanted = None
                self._send(learners[0].identity, batch)

    def _ready_producers(self) -> list[Peer]:
        """Return the producers that may get work. Those of vLLM servers may share one, so an evaluation waits until
        none of them can still load older weights into it."""
        producers, evaluation = self.peers.of("producer"), self.dispatcher.state.evaluation.current
        if evaluation and self.config.producer.engine == "vllm-server":
            return [] if any(0 <= peer.version < evaluation.version for peer in producers) else producers
        return producers

    def _cancel_abandoned(self) -> None:
        """Take back the rollouts of an evaluation that begins again."""
        for peer in self.peers.all():
            abandoned = sorted(peer.leases.keys() - self.dispatcher.state.owners.keys())
            for rollout_id in abandoned:
                peer.lose(peer.leases[rollout_id])
            if abandoned:
                self._send(peer.identity, m.Cancel(works=tuple(abandoned), reason="its evaluation begins again"))

    def _cancel_closed_groups(self) -> None:
        """Tell producers to cancel the rollouts whose group has closed."""
        over, self.dispatcher.cancel = self.dispatcher.cancel, set()
        if not over:
            return
        for peer in self.peers.of("producer"):
            rollout_ids = tuple(
                rollout_id for rollout_id, lease in peer.leases.items() if (rollout_id, lease.attempt) in over
            )
            if rollout_ids:
                self._send(peer.identity, m.Cancel(works=rollout_ids, reason="its group has closed"))

    def stop(self, reason: str, now: float) -> None:
        """End the run early but in order, with a checkpoint, the report and goodbyes."""
        if not self.stopping:
            self._begin_stop(reason, now)

    def fail(self, reason: str, now: float) -> None:
        """End the run as `stop` does, because of a failure. Only the first reason is kept."""
        if not self.stopping:
            self.failure = reason
            log.error("the run stops: %s", reason)
            self._begin_stop(reason, now)

    def _end(self, now: float) -> None:
        record = self.dispatcher.state.record  # a restart near the end leaves too few responses to go by
        if not record.valid and (problem := record.hopeless(min_judged=1)):
            self.fail(problem, now)
            return
        last = self.dispatcher.state.last
        self._begin_stop(last.reason if last else ALL_DONE, now, final=True)

    def _begin_stop(self, reason: str, now: float, *, final: bool = False) -> None:
        state = self.dispatcher.state
        settled = final or state.allocator.committed_steps < state.steps  # the last evaluation may be repeated
        # Without evaluations, no weights are the best, and the learner need not hold the last ones.
        best = state.record.best() if state.evaluation.prompts else m.Evaluated(newest=state.steps, best=0)
        stop = m.Stop(reason=reason, final=final, evaluated=best if settled else None)
        self.stopping, self._stopped_at = stop, now
        self._repeated_at = now
        self._broadcast(stop)

    def _broadcast(self, stop: m.Stop) -> None:
        for role in ("producer", "learner"):
            for peer in self.peers.of(role):
                self._send(peer.identity, stop)

    def done(self, now: float) -> bool:
        """Return whether the run has ended and all peers have said goodbye or have had enough time for it."""
        if not self.stopping:
            return False
        waited, here = now - self._stopped_at, {peer.role for peer in self.peers.all()}
        if waited < self._linger_s:
            return False
        producers = "producer" in here and waited <= STOP_GRACE_S
        idle_s = min(waited, now - self.progress_at) if waited <= PATIENCE_S else waited
        learner = "learner" in here and idle_s <= self.config.stream.progress_s
        return not producers and not learner

    # --- status and report ---

    @property
    def lost_batches(self) -> int:
        """Number of committed batches that the spool has lost in the course of the run."""
        return self.dispatcher.state.lost_batches

    @property
    def version(self) -> int:
        """Newest policy version that the engines may have; -1 if there is none."""
        return self.weights.version if self.weights else -1

    def seconds(self, now: float) -> float:
        """Return the time since the run began, including earlier allocator processes of the same run."""
        return self.seconds_before + now - self._started_at

    def waits(self, now: float) -> tuple[m.Wait, ...]:
        """Return what the run and its processes wait for."""
        return self.waiting.since(status.waits(self), now)

    def status(self, now: float) -> m.Status:
        return status.status(self, now)

    def report(self, now: float) -> RunReport:
        """Return the content of report.json. Call this once the run is done."""
        return status.report(self, now) | {"heldout_prompts": len(self.dispatcher.state.evaluation.prompts)}

    def _send(self, identity: bytes, message: m.ToPeer) -> None:
        self.outbox.append((identity, message))
