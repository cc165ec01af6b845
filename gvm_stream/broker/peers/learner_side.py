"""The broker's exchange with the learner: it hands out batches, and takes their results, weights and checkpoints."""

from __future__ import annotations

from collections import deque

from gvm_stream.broker.context import BrokerContext
from gvm_stream.broker.evaluation.schedule import waits_for_evaluation
from gvm_stream.broker.peers.leases import Peer
from gvm_stream.broker.peers.producer_side import ProducerSide
from gvm_stream.broker.stopping.ending import Ending
from gvm_stream.stream.protocol import messages as m

FromLearner = m.Published | m.BatchRequest | m.StepDone | m.Checkpointed


class LearnerSide:
    def __init__(self, context: BrokerContext, ending: Ending, producers: ProducerSide) -> None:
        self._context, self._ending, self._producers = context, ending, producers
        self._dispatcher, self._state = context.dispatcher, context.state
        self.newest: m.Published | None = None
        """Announcement of the newest weights."""
        self.wanted: int | None = None
        """Batch that the learner waits for; None if it waits for none."""
        self.replays: deque[tuple[bytes, int]] = deque()
        """Committed batches to send again, as (identity of the learner, batch)."""
        self.checkpoints: tuple[int, ...] = ()
        """Number of batches trained on before each complete checkpoint of the learner."""

    @property
    def has_finished(self) -> bool:
        """True if the learner has trained on all batches and has saved the result."""
        steps, learners = self._state.steps, self._context.peers.of("learner")
        # A restarted learner may have come to other weights, and it has yet to be told which were the best.
        saved = steps in self.checkpoints and any(m.Published in learner.said for learner in learners)
        return saved and steps == self._state.allocator.committed_steps

    def joined(self, hello: m.Hello) -> None:
        self.wanted, self.checkpoints = None, hello.checkpoints
        # The learner is at most one batch ahead of what is committed.
        lost = max(hello.checkpoints, default=0) - 1 - self._state.allocator.committed_steps
        if lost > 0 and hello.step is None and not self._state.lost_batches:
            self._dispatcher.lose(lost)

    def receive(self, peer: Peer, message: FromLearner, now: float) -> None:
        if peer.said.get(type(message)) != message:  # a learner that waits repeats itself, which is no progress
            peer.said[type(message)], self._context.progress_at = message, now
        match message:
            case m.Published():
                self._published(message)
            case m.BatchRequest():
                self._batch_wanted(peer, message.step)
            case m.StepDone():
                self._step_done(peer, message, now)
            case m.Checkpointed():
                self._checkpointed(peer, message)

    def hand_out_batch(self, now: float) -> None:
        """Send the batch that the learner waits for, if it is complete and no evaluation comes first."""
        state, learners = self._state, self._context.peers.of("learner")
        # The result of the previous batch may still be on its way, or lost. The learner repeats it while it waits.
        step = state.allocator.committed_steps
        if not learners or self.wanted != step or step == state.steps or waits_for_evaluation(state):
            return
        if (batch := self._dispatcher.batch(step)) is None:
            return
        if problem := self._dispatcher.stuck():
            self._ending.fail(problem, now)
            return
        batch = self._dispatcher.hand_out(batch, self._context.seconds(now))
        if not waits_for_evaluation(state):  # it may have become the last
            self.wanted = None
            self._context.send(learners[0].identity, batch)

    def _published(self, message: m.Published) -> None:
        if self.newest and message.weights.version <= self.newest.weights.version:
            return  # repeated after a hello
        pinned = tuple(weights.version for weights in message.pinned)
        self._dispatcher.published(message.weights.version, message.step, message.weights.checksum, pinned)
        self.newest = message
        self._producers.cancel_abandoned()
        self._producers.announce_weights(message)

    def _checkpointed(self, peer: Peer, message: m.Checkpointed) -> None:
        committed, steps = self._state.allocator.committed_steps, list(message.steps)
        if not steps or not all(0 <= step <= committed for step in steps):
            self._context.refuse(f"{peer.label} has checkpoints after batches {steps}, {committed} are committed")
            return
        self.checkpoints = message.steps
        self._dispatcher.cover(steps)

    def _batch_wanted(self, peer: Peer, step: int) -> None:
        if step < (oldest := self._state.oldest_checkpoint_step):
            self._context.refuse(f"{peer.label} asks for batch {step}, all before {oldest} are in its checkpoints")
        elif step < self._state.allocator.committed_steps:
            self.replays.append((peer.identity, step))
        else:
            self.wanted = step

    def _step_done(self, peer: Peer, done: m.StepDone, now: float) -> None:
        context, committed = self._context, self._state.allocator.committed_steps
        if done.step > committed:
            problem = f"the learner is done with batch {done.step}, the allocator stands after {committed}"
            self._ending.fail(problem, now)
            return
        if done.step == committed:
            try:
                self._dispatcher.commit(done, context.seconds(now))
            except ValueError as error:
                self._ending.fail(f"the learner's account of batch {done.step} does not fit: {error}", now)
                return
            context.crash_loops.reset("learner")
        else:
            context.metrics.count("gvm_batches_repeated")
        context.send(peer.identity, m.StepAck(step=done.step))
