"""The end of a run: its reason, the message to the peers, and how long the allocator waits for their goodbyes."""

from __future__ import annotations

import logging

from gvm_stream.broker.context import BrokerContext
from gvm_stream.broker.history.problems import hopeless
from gvm_stream.broker.stopping.budgets import ALL_DONE
from gvm_stream.stream.metrics.health import PATIENCE_S
from gvm_stream.stream.protocol import messages as m

log = logging.getLogger(__name__)

STOP_GRACE_S = 10.0
"""Time that producers have to say goodbye after a stop. The learner has up to an hour while it works, because it
finishes its batch and saves a checkpoint."""
LEARNER_RESTART_S = 45.0
"""Time that a learner which has died during the goodbyes has to come back."""


class Ending:
    def __init__(self, context: BrokerContext, now: float) -> None:
        self._context = context
        self.message: m.Stop | None = None
        """The message that has ended the run; None while it goes on."""
        self.failure = ""
        """Why the run failed; empty if it has not failed."""
        self._stopped_at = self._announced_at = 0.0
        self._linger_s = 0.0
        """Shortest time between a stop and the end of the allocator."""
        if context.state.ended:  # a peer that has not been told of the end says hello within this time
            self._linger_s = context.config.stream.silence_s
            self.finish(now)

    def stop(self, reason: str, now: float) -> None:
        """End the run early but in order, with a checkpoint, the report and goodbyes."""
        if not self.message:
            self._context.dispatcher.stop()
            self._begin(reason, now)

    def fail(self, reason: str, now: float) -> None:
        """End the run as `stop` does, because of a failure. Only the first reason is kept."""
        if not self.message:
            self.failure = reason
            log.error("the run stops: %s", reason)
            self._begin(reason, now)

    def finish(self, now: float) -> None:
        """End a run that has nothing left to do."""
        state = self._context.state  # a restart near the end leaves too few responses to go by
        if not state.record.valid and (problem := hopeless(state.record, min_judged=1)):
            self.fail(problem, now)
        else:
            self._begin(state.last.reason if state.last else ALL_DONE, now, final=True)

    def learner_died(self, now: float) -> None:
        """Wait for the restart of a learner that has died during the goodbyes: it may not have saved the best model."""
        if self.message and self.message.final:
            self._linger_s = now - self._stopped_at + LEARNER_RESTART_S

    def repeat(self, now: float) -> None:
        """Tell the peers of the end again after a while, as the message may have been lost with a connection."""
        if self.message and now - self._announced_at > self._context.config.stream.silence_s:
            self._announce(self.message, now)

    def done(self, now: float) -> bool:
        """Return whether the run has ended and all peers have said goodbye or have had enough time for it."""
        context, waited = self._context, now - self._stopped_at
        if not self.message or waited < self._linger_s:
            return False
        here = {peer.role for peer in context.peers.all()}
        producers = "producer" in here and waited <= STOP_GRACE_S
        idle_s = min(waited, now - context.progress_at) if waited <= PATIENCE_S else waited
        learner = "learner" in here and idle_s <= context.config.stream.progress_s
        return not producers and not learner

    def _begin(self, reason: str, now: float, *, final: bool = False) -> None:
        state = self._context.state
        settled = final or state.allocator.committed_steps < state.steps  # the last evaluation may be repeated
        # Without evaluations, no weights are the best, and the learner need not hold the last ones.
        best = state.record.best() if state.evaluation.prompts else m.Evaluated(newest=state.steps, best=0)
        self.message, self._stopped_at = m.Stop(reason=reason, final=final, evaluated=best if settled else None), now
        self._announce(self.message, now)

    def _announce(self, stop: m.Stop, now: float) -> None:
        self._announced_at = now
        for role in ("producer", "learner"):
            for peer in self._context.peers.of(role):
                self._context.send(peer.identity, stop)
