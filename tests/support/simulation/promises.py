"""The promises of docs/operating.md, as assertions about a simulated run."""

from __future__ import annotations

import json
import math
import struct

import msgspec

from gvm_stream.broker.evaluation.schedule import pinned_version
from gvm_stream.broker.resume.recovery import initial_state, recover
from gvm_stream.stream.weights.checksums import published_path
from tests.support.simulation.producer import FAILING
from tests.support.simulation.scenario import PROGRESS_S

HARMLESS = {"slow_engine", "outage", "other_run"}
"""Faults in which no attempt may expire."""
BLAMELESS = HARMLESS | {"no_credit", "interrupt", "change_settings", "kill_learner", "kill_all"}
"""Faults that may cost no rollout, however often they strike the same one."""


class Promises:
    def __init__(self, world):
        self.world, self.faults = world, set(world.scenario.faults)
        self._batches, self._trained, self._evaluations = {}, set(), 0
        self._before_outage = None

    def after_event(self):
        world = self.world
        broker, state = world.allocator.broker, world.allocator.state
        allocator = state.allocator
        assert state.conserved, "attempts or tokens are not conserved"
        leases = sum(len(peer.leases) for peer in broker.peers.all())
        assert leases == len(state.owners) == state.num_running, "running work has not exactly one owner"
        assert world.now - world.moved_at < 5 * PROGRESS_S, f"the run waits for ever: {broker.waits(world.now)}"
        if self.faults <= HARMLESS:
            assert not allocator.ledger.ended["expired"] + state.evaluation.ledger.ended["expired"], "work has expired"
        if self.faults <= BLAMELESS:
            assert set(allocator.quarantined) <= {FAILING}, "a sound prompt is quarantined"
        for row in state.record.evaluations[self._evaluations :]:
            self._of_evaluation(row)
        self._evaluations = len(state.record.evaluations)
        if (pinned := pinned_version(state)) is not None:
            assert published_path(world.folder / "weights", pinned).exists(), "weights are deleted before their score"
        if not world.outage or self._before_outage is None:
            self._before_outage = allocator.committed_steps + world.config.allocation.max_lag + 1
        assert allocator.committed_steps <= self._before_outage, "an outage uses up batches"

    def of_waits(self):
        broker = self.world.allocator.broker
        assert broker.stopping or broker.waits(self.world.now), "a wait has no name"

    def of_goodbye(self, identity, goodbye):
        broker = self.world.allocator.broker
        assert broker.peers.get(identity) is None, "a goodbye is discarded"
        assert broker.failure or not goodbye.failed, "the run outlives an error of its learner"

    def of_batch(self, batch, plan, model):
        rollouts = [rollout for group in batch.groups for rollout in group.rollouts]
        assert not plan.fates["stale"], f"batch {batch.step} has stale rollouts, with lags {set(plan.lags)}"
        for rollout in rollouts:
            behind = model.updates - self.world.models[rollout.spans[0][0]].updates
            assert behind <= rollout.lag, f"a rollout is {behind} updates behind, and has lag {rollout.lag}"
            assert rollout.tokens[:4] == struct.pack("<i", rollout.rollout_id), "a rollout has another one's tokens"
        content = hash(batch.groups)
        if batch.step not in self._batches:
            ids = {rollout.rollout_id for rollout in rollouts}
            assert self._trained.isdisjoint(ids), "a rollout is trained on twice"
            self._trained |= ids
        assert self._batches.setdefault(batch.step, content) == content, f"batch {batch.step} differs the second time"

    def of_disk(self):
        """The disk has all that was confirmed, and restores the state exactly."""
        world, saved = self.world, self.world.disk.load()
        state = initial_state(world.allocator.config, world.prompts)
        recover(state, saved.snapshot, saved.journal)
        assert state.allocator.committed_steps >= world.peers["learner"].acked, "a confirmed batch is lost"
        for peer in world.producers:
            assert state.last_seq.get(peer.identity.decode(), 0) >= peer.confirmed, "a confirmed rollout is lost"
        if not world.allocator.unwritten:
            restored, encode = state.state_dict(), msgspec.msgpack.encode
            for name, part in world.allocator.state.state_dict().items():
                assert encode(part) == encode(restored[name]), f"the journal restores another {name}"

    def at_the_end(self, report):
        world, rows = self.world, self.world.allocator.state.record.evaluations
        steps, every = report["steps"], world.config.eval.every_steps
        assert {row.step for row in rows} == {*range(0, steps, every or steps), steps}, "an evaluation is missing"
        assert world.models[rows[-1].version] == world.checkpoints[steps][0], "the last model was not evaluated"
        if self.faults <= BLAMELESS and not world.scenario.bad_prompts:
            assert all(row.samples == row.planned for row in rows), "an evaluation has lost rollouts"
        temperature = world.config.eval_sampling.temperature
        rows = [row for row in rows if row.step and row.samples >= 0.8 * row.planned]
        if rows := [row for row in rows if math.isclose(row.parts["temperature"], temperature)]:
            best, folder = max(reversed(rows), key=lambda row: row.accuracy), world.folder / "checkpoints" / "best"
            assert folder.is_dir(), "best is missing"
            assert json.loads((folder / "state.json").read_text())["step"] == best.step, "best is of another batch"
            kept = float((folder / "model.safetensors").read_text())
            assert kept == world.models[best.version].mark, "best has other weights than were evaluated"
        left = [path for pattern in ("evaluated-*", "*.pinned") for path in (world.folder / "weights").glob(pattern)]
        assert not left, "evaluated weights are left behind"

    def _of_evaluation(self, row):
        if row.samples:
            assert row.version in self.world.models, "an evaluation is of other weights than its unpublished ones"
            named = self.world.models[row.version].mark
            assert math.isclose(row.parts["weights"], named), f"the evaluation of batch {row.step} is of other weights"
            temperature = self.world.config.eval_sampling.temperature
            assert math.isclose(row.parts["temperature"], temperature), "an evaluation mixes two measures"
