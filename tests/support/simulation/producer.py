"""A scripted producer. It speaks as `producers.session` does, and its engine takes new weights in mid-response."""

from __future__ import annotations

import random
import struct

from gvm_stream.allocator.types import Cancelled, Failed, Scored, Unscorable
from gvm_stream.stream.protocol import messages as m
from gvm_stream.stream.protocol.payload import pack
from tests.support.simulation.process import Peer
from tests.support.simulation.scenario import MAX_TOKENS

FAILING, UNSCORABLE = "train-7", "train-8"
NO_CREDIT = "status 402: no credit is left"


class Producer(Peer):
    def __init__(self, world, name):
        super().__init__(world, "producer", name)
        self.slots, self.version, self.wanted, self.loading = self.rng.choice([8, 32, 64]), -1, -1, False
        self.in_flight, self.unconfirmed, self.seq, self.confirmed, self.sent_at = {}, [], 0, 0, 0.0
        self.jobs = {}
        """The orders that end together, by the rollout id of each."""
        self.hung, self.slow_until, self.leaving, self.generated = set(), 0.0, False, 0

    def hello(self):
        return {"in_hand": dict(self.in_flight)}

    def heartbeat(self):
        if self.world.now - self.sent_at > self.config.stream.silence_s / 3:
            self._resend()
        outage = self.jobs and self.world.outage
        return {
            "running": dict.fromkeys(self.in_flight, 0),
            "advancing": [one for one in self.jobs if one not in self.hung],
            "outage": {"reason": outage, "fatal": outage == NO_CREDIT} if outage else None,
            "engine": {"decode_seconds": self.generated * 1e-3, "generated_tokens": self.generated},
            **({"version": self.version, "slots": self.slots} if self.version >= 0 else {}),
        }

    def joined(self, first):
        self._resend()
        self._want(self.welcome.weights)
        if self.version >= 0:
            self._ask()

    def take(self, message):
        match message:
            case m.Work(orders=orders):
                self._cancel([order.rollout_id for order in orders])
                self._begin(orders)
            case m.Cancel():
                self._cancel(message.works)
            case m.NewWeights():
                self._want(message.weights)
            case m.Received(seq=seq):
                self.confirmed = max(self.confirmed, seq)
                while self.unconfirmed and self.unconfirmed[0].seq <= seq:
                    self.sent_at = self.world.now
                    for rollout in self.unconfirmed.pop(0).rollouts:
                        if self.in_flight.get(rollout.rollout_id) == rollout.attempt:
                            del self.in_flight[rollout.rollout_id]
            case m.Stop():
                self.leaving = True
                self._cancel([*self.jobs])
        if self.leaving and not self.in_flight:
            self.send(m.Goodbye(reason="stopped", generated_tokens=self.generated))
            self.alive = False

    def loading_seconds(self):
        return self.about(self.scenario.load_s)

    def _ask(self):
        self.send(m.Ask(slots=self.slots, version=self.version))

    def _want(self, weights=None):
        self.wanted = weights.version if weights else self.wanted
        if self.wanted != self.version and not self.loading:
            self.loading = True
            self.after(self.loading_seconds(), self._loaded, self.wanted)

    def _loaded(self, version):
        first, self.version, self.loading = self.version < 0, version, False
        if first:
            self._ask()
        else:
            self.send(m.Loaded(version=version))
        self._want()

    def _begin(self, orders):
        jobs = {}
        for order in orders:
            job = self.jobs[order.rollout_id] = jobs.setdefault(order.group or self.rng.randrange(3), [])
            job.append(order)
            self.in_flight[order.rollout_id] = order.attempt
        for job in jobs.values():
            self.after(self.about(self.scenario.rollout_s), self._finish, job, self.version)

    def _cancel(self, rollout_ids):
        for rollout_id in rollout_ids:
            job = self.jobs.get(rollout_id, [])
            ended = [order for order in job if order.group or order.rollout_id == rollout_id]
            job[:] = [order for order in job if order not in ended]
            self._report([rollout_for(order, Cancelled(reason="cancelled")) for order in ended])

    def _finish(self, job, version):
        if job and (self.world.outage or self.world.now < self.slow_until):
            self.after(5, self._finish, job, version)
        elif job and job[0].rollout_id not in self.hung:
            self._report([self._judged(order, version) for order in job])

    def _judged(self, order, first):
        world, tokens, heldout = self.world, self.rng.randrange(2, MAX_TOKENS), order.rollout_id < 0
        luck = random.Random(order.step).random()
        if self.scenario.bad_prompts and order.prompt == FAILING:
            return rollout_for(order, Failed(reason="the engine cannot read the prompt"))
        if self.scenario.bad_prompts and (self.rng.random() > 3 * luck if heldout else order.prompt == UNSCORABLE):
            return rollout_for(order, Unscorable(reason="verifier crashed", tokens=tokens, seconds=1.0))
        rate = 0.3 if heldout else int(order.prompt.rpartition("-")[2]) % 10 / 9
        success = self.rng.random() < rate and (heldout or luck >= self.scenario.silent_share)
        outcome = Scored(
            reward=float(success), success=success, tokens=tokens, seconds=1.0, oldest_version=first,
            newest_version=self.version,
        )  # fmt: skip
        spans = (first, 0, 1), (self.version, 1, tokens)
        content = struct.pack("<i", abs(order.rollout_id)) * tokens, struct.pack("<f", -0.5) * tokens
        # The means of these components tell what an evaluation has really sampled.
        marks = {"weights": (world.models[first].mark + world.models[self.version].mark) / 2}
        marks["temperature"] = self.config.eval_sampling.temperature
        return rollout_for(
            order, outcome, payload=pack(*content, spans, truncated=False), parts=marks if heldout else {}
        )

    def _report(self, rollouts):
        for rollout in rollouts:
            del self.jobs[rollout.rollout_id]
            self.hung.discard(rollout.rollout_id)
            self.generated += rollout.outcome.tokens
        if rollouts:
            self.seq += 1
            self.sent_at = self.sent_at if self.unconfirmed else self.world.now
            self.unconfirmed.append(m.RolloutReport(seq=self.seq, rollouts=tuple(rollouts)))
            self.send(self.unconfirmed[-1])

    def _resend(self):
        self.sent_at = self.world.now
        for report in self.unconfirmed:
            self.send(report)


def rollout_for(order, outcome, **more):
    return m.Rollout(rollout_id=order.rollout_id, attempt=order.attempt, outcome=outcome, **more)
