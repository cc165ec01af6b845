"""The clock of a simulated run, its files, its supervisor and its faults."""

from __future__ import annotations

import random
import tempfile
import time
from collections import Counter
from heapq import heappop, heappush
from itertools import count
from pathlib import Path
from statistics import median
from typing import NamedTuple

import msgspec

from gvm_stream.stream.protocol.messages import Goodbye
from tests.support.scripted_peers import Disk, prompt_set
from tests.support.simulation.intruder import Intruder
from tests.support.simulation.learner import Learner
from tests.support.simulation.process import Allocator
from tests.support.simulation.producer import NO_CREDIT, Producer
from tests.support.simulation.promises import Promises
from tests.support.simulation.scenario import PROGRESS_S, PROMPTS, Scenario

DISK_FULL = "the disk is full"


class Outcome(NamedTuple):
    """Growth is the median of the last quarter of a run over that of its second quarter."""

    report: dict
    events: int
    faults: Counter[str]
    state_growth: float
    time_growth: float
    """Of the CPU time for a batch."""


def simulate(scenario: Scenario) -> Outcome:
    """Run to the end. Raise AssertionError, with the scenario as a note, at the first promise that is broken."""
    with tempfile.TemporaryDirectory() as folder:
        world = World(scenario, Path(folder))
        try:
            return world.run()
        except Exception as error:
            error.add_note(f"after {world.committed} batches and {world.faults[-3:]} in {scenario}")
            raise


class World:
    alive = True
    producer_class, learner_class = Producer, Learner

    def __init__(self, scenario, folder, prompts=None):
        self.scenario, self.folder, self.rng = scenario, folder, random.Random(scenario.seed)
        self.now, self.numbers, self._events = 0.0, count(1), []
        prompts = prompts or prompt_set(PROMPTS)
        self.prompts = msgspec.structs.replace(prompts, comparing=("judge",) * scenario.whole_groups)
        self.disk, self.checkpoints, self.models = Disk(), {}, {}
        (folder / "weights").mkdir()
        self.config, self._changes = scenario.config(folder, {}), {}
        self.outage, self.report, self.faults = "", None, []
        self.committed, self.moved_at, self._sizes, self._times = 0, 0.0, [], [time.thread_time()]
        self.promises, self.intruders = Promises(self), {}
        self._start_all()
        self._plan_faults(0.5)

    def at(self, due, owner, action, *arguments):
        heappush(self._events, (due, next(self.numbers), owner, action, arguments))

    def next_event(self):
        """Return whether its process was alive to act."""
        self.now, _, owner, action, arguments = heappop(self._events)
        if alive := owner.alive:
            action(*arguments)
        return alive

    def run(self):
        events = 0
        while not self.report:
            if self.next_event():
                self.promises.after_event()
                events += 1
            if self.allocator.state.allocator.committed_steps > self.committed:
                self._after_batch()
        self.promises.at_the_end(self.report)
        times = [later - earlier for earlier, later in zip(self._times, self._times[1:], strict=False)]
        return Outcome(self.report, events, Counter(self.faults), _growth(self._sizes), _growth(times))

    def ended(self, report):
        """Resume the run unless it has finished."""
        injected = report["reason"].endswith((NO_CREDIT, DISK_FULL))
        assert report["outcome"] != "failed" or injected, f"the run fails: {report['reason']}"
        if report["outcome"] == "finished":
            self.report = report
            return
        if self.outage == NO_CREDIT and self.rng.random() < 0.3:
            self.outage = ""
        self._kill_all()

    @property
    def producers(self):
        return [peer for peer in self.peers.values() if peer.role == "producer"]

    def _start_all(self):
        before, self.config = self.config, self.scenario.config(self.folder, self._changes)
        self.allocator, self.moved_at = Allocator(self, before), self.now
        self.peers = {f"p{n}": self.producer_class(self, f"p{n}") for n in range(self.scenario.producers)}
        self.peers["learner"] = self.learner_class(self)

    def _after_batch(self):
        self.committed, self.moved_at = self.committed + 1, self.now
        self._times.append(time.thread_time())
        if self.committed % max(1, self.config.run.steps // 40) == 0:
            self._sizes.append(self._state_bytes())
        self.promises.of_waits()
        self._plan_faults(0.7 if self.committed == self.allocator.state.steps else 1 / self.scenario.fault_every)

    def _state_bytes(self):
        """Size of state and spool, without the history of batches, evaluations and faults."""
        state = self.allocator.state.state_dict()
        del state["record"]["steps"], state["record"]["evaluations"], state["heard"], state["reported"]
        del state["allocator"]["ledger"]["expired"], state["evaluation"]["ledger"]["expired"]
        return len(msgspec.msgpack.encode(state)) + self.disk.size()

    def _plan_faults(self, chance):
        if self.scenario.faults and self.rng.random() < chance:
            self.at(self.now + 10 ** self.rng.uniform(-2, 1.2), self, self._strike)

    def _strike(self):
        self.faults.append(self.rng.choice(self.scenario.faults))
        self.moved_at = self.now
        self.promises.of_waits()
        getattr(self, f"_{self.faults[-1]}")()
        self._plan_faults(0.4)  # another one, during the recovery

    # --- faults ---

    def _kill_producer(self):
        def start():
            if self.peers[dead.name] is dead:
                self.peers[dead.name] = self.producer_class(self, dead.name)

        dead = self.rng.choice(self.producers)
        dead.alive = False
        self.at(self.now + self.rng.choice([0, 20]), self, start)

    def _kill_learner(self):
        self.peers["learner"].alive = False
        self.peers["learner"] = self.learner_class(self)

    def _kill_allocator(self):
        if self.allocator.broker.stopping:  # the peers may have left
            self._kill_all()
            return
        self.promises.of_disk()
        self.allocator.alive = False
        self.allocator = Allocator(self, self.config)

    def _kill_all(self):
        self.promises.of_disk()
        for process in (self.allocator, *self.peers.values()):
            process.alive = False
        self._start_all()

    def _interrupt(self):
        self.allocator.broker.stop("interrupted", self.now)

    def _change_settings(self):
        """Resume with another measure, with a larger lag, or with `carry_over` switched."""
        lag = min(self.config.allocation.max_lag + 1, 6)
        self._changes |= self.rng.choice([{"eval.temperature": 0.5 + self.rng.random()}, {"allocation.max_lag": lag}])
        if self.scenario.keys["allocation.carry_over"]:
            self._changes["allocation.carry_over"] = self.rng.random() < 0.5
        self._kill_all()

    def _lose_messages(self):
        self.rng.choice([*self.peers.values()]).lossy_until = self.now + self.rng.choice([0.3, 2, 20])

    def _fail_sends(self):
        """The allocator cannot send to a peer, whose own messages still arrive."""
        self.rng.choice([*self.peers.values()]).unreachable_until = self.now + self.rng.choice([0.3, 2, 20])

    def _fail_learner(self):
        """Its connection closes before its goodbye is read, and a service manager starts it again."""
        if (learner := self.peers["learner"]).alive and learner.welcome:
            learner.send(Goodbye(reason=DISK_FULL, failed=True))
            self.allocator.broker.unreachable(learner.identity, self.now)
            self._kill_learner()

    def _other_run(self):
        intruder = Intruder(self, self.rng.choice([*self.peers.values()]))
        self.intruders[intruder.identity] = intruder

    def _hang_engine(self):
        producer = self.rng.choice(self.producers)
        producer.hung |= producer.jobs.keys()

    def _slow_engine(self):
        self.rng.choice(self.producers).slow_until = self.now + self.rng.choice([5, 10, 1.2 * PROGRESS_S])

    def _outage(self):
        if not self.outage:
            self.outage = "status 503"
            self.at(self.now + self.rng.choice([3, 10, 1.2 * PROGRESS_S]), self, setattr, self, "outage", "")

    def _no_credit(self):
        self.outage = self.outage or NO_CREDIT


def _growth(values):
    quarter = max(1, len(values) // 4)
    return median(values[-quarter:]) / median(values[quarter : 2 * quarter])
