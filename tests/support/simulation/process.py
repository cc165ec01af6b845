"""Simulated processes: the allocator with its disk, and what producers and the learner have in common."""

from __future__ import annotations

import math

import msgspec

from gvm_stream.broker.broker import Broker
from gvm_stream.stream.metrics import Metrics
from gvm_stream.stream.protocol import messages as m
from gvm_stream.stream.protocol.link import identity_of
from gvm_stream.stream.protocol.payload import fill, frames_of, rollout_ids_of

RUN = m.RunIdentity(host="host", folder="/runs/own", stored_id="own", settings={"learner.lr": "1e-4"})


class Process:
    def __init__(self, world):
        self.world, self.scenario, self.config, self.rng = world, world.scenario, world.config, world.rng
        self.alive = True
        self._queues = {}

    def after(self, seconds, action, *arguments):
        """Do something later, unless the process is dead by then."""
        self.world.at(self.world.now + seconds, self, action, *arguments)

    def about(self, mean_s):
        return mean_s * min(self.rng.expovariate(1), 6)

    def in_order(self, queue, mean_s, action, *arguments):
        """Do something later, and after all that is in the same queue."""
        self._queues[queue] = due = max(self._queues.get(queue, 0), self.world.now + self.about(mean_s))
        self.world.at(due, self, action, *arguments)


class Allocator(Process):
    """As in `broker.service` and `broker.storage.writer`, the messages of a turn leave when its changes are on disk."""

    def __init__(self, world, before):
        super().__init__(world)
        self.broker = Broker(
            self.config, {}, world.prompts, Metrics("allocator"), run="", now=world.now, saved=world.disk.load(),
            before=before, identity=RUN,
        )  # fmt: skip
        self.state, self.unwritten = self.broker.dispatcher.state, 0
        self._store(self.broker.dispatcher.take_changes())
        self.after(self.config.stream.heartbeat_s, self._tick)

    def receive(self, identity, message):
        known = self.broker.peers.get(identity)
        self.broker.receive(identity, message, self.world.now)
        if isinstance(message, m.Goodbye) and known and not known.inherited:
            self.world.promises.of_goodbye(identity, message)
        self._turn()

    def _tick(self):
        self.broker.tick(self.world.now)
        self.broker.samples.take(self.state)
        if self.broker.done(self.world.now) and not self.unwritten:
            self._store(self.broker.dispatcher.take_changes(snapshot=True))
            self.world.ended(self.broker.report(self.world.now))
            return
        for peer in self.broker.peers.all():  # its heartbeats
            self._reach(peer.identity)
        self._turn(snapshot=self.rng.random() < 0.01)
        self.after(self.config.stream.heartbeat_s, self._tick)

    def _turn(self, snapshot=False):
        broker = self.broker
        broker.advance(self.world.now)
        turn = broker.dispatcher.take_changes(snapshot=snapshot), [*broker.outbox], [*broker.replays]
        broker.outbox.clear()
        broker.replays.clear()
        if any(turn):
            self.unwritten += 1
            self.in_order("disk", self.scenario.disk_s, self._written, *turn)

    def _store(self, changes):
        if changes:
            self.world.disk.write(self.world.disk.prepare([changes]))

    def _written(self, changes, outbox, replays):
        disk = self.world.disk
        self._store(changes)
        self.unwritten -= 1
        stored = [(identity, disk.batch(step)) for identity, step in replays]
        outbox += [(identity, msgspec.msgpack.decode(batch, type=m.Batch)) for identity, batch in stored if batch]
        for identity, message in outbox:
            if (peer := self._reach(identity)) and not peer.loses():
                peer.in_order("inbox", self.scenario.message_s, peer.receive, self._filled(message))

    def _reach(self, identity):
        """Return the peer, or tell the broker that the send has failed."""
        peer = self.world.intruders.get(identity) or self.world.peers[identity.split(b"/")[1].decode()]
        if peer.alive and peer.identity == identity and self.world.now >= peer.unreachable_until:
            return peer
        self.broker.unreachable(identity, self.world.now)
        return None

    def _filled(self, message):
        if not isinstance(message, m.Batch):
            return message
        payloads = self.world.disk.rollouts(message.step, rollout_ids_of(message))
        return fill(message, [*frames_of(payloads[one] for one in rollout_ids_of(message))])


class Peer(Process):
    """The hellos and heartbeats of `protocol.link`. Subclasses have `hello`, `heartbeat`, `joined` and `take`."""

    def __init__(self, world, role, name):
        super().__init__(world)
        self.role, self.name, self.epoch = role, name, next(world.numbers)
        self.identity = identity_of(role, name, self.epoch)
        self.welcome, self._greeted_at, self.lossy_until = None, -math.inf, 0.0
        self.run, self.unreachable_until = RUN, 0.0
        self.after(self.about(2), self._beat)

    def loses(self):
        return self.world.now < self.lossy_until and self.rng.random() < 0.7

    def send(self, message):
        if not self.loses():
            allocator = self.world.allocator
            allocator.in_order(self.identity, self.scenario.message_s, allocator.receive, self.identity, message)

    def receive(self, message):
        assert not isinstance(message, m.Refused), f"{self.name} is refused: {message.reason}"
        if isinstance(message, m.Unknown):
            self._greet()
        elif isinstance(message, m.Welcome):
            if self._greeted_at > -math.inf:
                first, self.welcome, self._greeted_at = not self.welcome, message, -math.inf
                self.joined(first)
        elif self.welcome:
            self.take(message)

    def _greet(self):
        if self.world.now - self._greeted_at > self.config.stream.silence_s / 3:
            self._greeted_at = self.world.now
            own = {"role": self.role, "name": self.name, "epoch": self.epoch, "run": self.run}
            self.send(m.Hello(protocol=m.PROTOCOL, agreed={}, **own, **self.hello()))

    def _beat(self):
        if self.welcome:
            self.send(msgspec.convert(self.heartbeat(), m.Heartbeat))
        else:
            self._greet()
        self.after(self.config.stream.heartbeat_s, self._beat)
