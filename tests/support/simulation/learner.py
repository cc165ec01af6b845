"""A scripted learner. It speaks as `learner.main` and `learner.feed` do, with the real batch plan and `BestModel`."""

from __future__ import annotations

import random
from typing import NamedTuple

from gvm_stream.learner.checkpoints.best_model import BestModel
from gvm_stream.learner.loss import TrainingObjective
from gvm_stream.learner.step.batch_plan import plan_batch
from gvm_stream.methods import load_methods
from gvm_stream.stream.protocol import messages as m
from gvm_stream.stream.protocol.samples import decode_group
from gvm_stream.stream.weights.publish import publish
from tests.support.simulation.process import Peer


class Model(NamedTuple):
    mark: float = 0.0
    """A number in place of the weights."""
    updates: int = 0


class Learner(Peer):
    """`_life` yields seconds to work for, or a condition to wait for."""

    waiting_share = 0.2
    """Share of the updates that are written without a copy, so that `Published` comes before `StepDone`."""

    def __init__(self, world):
        super().__init__(world, "learner", "learner")
        self.methods = load_methods(self.config, "all")
        self.objective = TrainingObjective.of(self.methods)
        self.checkpoints = tuple(world.checkpoints)
        self.step = self.batch = self.stop = self.published = self.checkpointed = self.wanted = self._until = None
        self.unacked, self.acked, self.writing, self.saving, self.heard_at = {}, 0, False, False, 0.0
        self._script = self._life()

    def hello(self):
        return {"checkpoints": self.checkpoints, "step": self.step}

    def heartbeat(self):
        if self._until and self.world.now - self.heard_at > self.config.stream.silence_s:
            self._repeat()
        return {"waiting_for": "the allocator" if self._until else "", "busy": self.writing or self.saving}

    def joined(self, first):
        if first:
            self._go_on()
        else:
            self._repeat()

    def take(self, message):
        match message:
            case m.Batch():
                self.batch = message
            case m.StepAck(step=step):
                self.unacked.pop(step, None)
                self.acked = max(self.acked, step + 1)
            case m.Stop():
                self.stop = message
        self.heard_at = self.world.now
        self._wake()

    def training(self, batch, plan):
        yield self.about(self.scenario.train_s if plan.rows else 0.01)

    def copying(self):
        return ()

    def _repeat(self):
        self.heard_at = self.world.now
        for message in filter(None, (self.published, *self.unacked.values(), self.checkpointed, self.wanted)):
            self.send(message)

    def _wake(self):
        if self._until and self._until():
            self._go_on()

    def _go_on(self):
        self._until = None
        for wait in self._script:
            if not callable(wait):
                self.after(wait, self._go_on)
                return
            if not wait():
                self._until = wait
                return

    def _life(self):
        world, welcome, keys = self.world, self.welcome, self.config.learner
        self.step, self.changed = welcome.next_step, False
        self.best = BestModel(world.folder, self.config.eval, welcome.steps or self.config.run.steps, lambda _: None)
        world.checkpoints = {step: saved for step, saved in world.checkpoints.items() if step <= self.step}
        self.model, version = world.checkpoints.get(self.step, (Model(), -1))
        self.version = max([version, *world.models, getattr(welcome, "version", -1)])
        yield self.about(3)
        if self.step == welcome.settled:
            yield from self._publish()
        while self.step < self.best.steps:
            self.wanted = m.BatchRequest(step=self.step)
            self.send(self.wanted)
            self.asked_at = world.now
            yield lambda: self.stop or (self.batch and self.batch.step == self.step)
            batch, self.batch, self.wanted = self.batch, None, None
            if self.stop:
                break
            self.best.steps = batch.step + 1 if batch.last else self.best.steps
            self.best.evaluated(batch.evaluated)
            yield from self._train(batch, welcome.settled)
            if self.step % keys.checkpoint_every == 0 or self.step == self.best.steps:
                yield from self._save()
        yield lambda: self.stop and not self.writing and not self.saving
        if self.step > max(world.checkpoints, default=0):
            yield from self._save()
        yield lambda: not self.saving
        self.best.evaluated(self.stop.evaluated)
        self.send(m.Goodbye(reason="stopped"))
        self.alive = False

    def _train(self, batch, committed):
        groups = [decode_group(group) for group in batch.groups]
        plan = plan_batch(groups, self.objective, self.methods, self.config.allocation.max_lag, batch.step)
        self.world.promises.of_batch(batch, plan, self.model)
        began = self.world.now
        yield from self.training(batch, plan)
        seconds = self.world.now - began
        if plan.rows:
            rng = random.Random(self.model.mark + batch.step) if self.scenario.reproducible else self.rng
            self.model = Model(rng.random(), self.model.updates + 1)
        step = batch.step + 1
        self.changed |= bool(plan.rows)
        due = (self.changed and step % self.config.learner.publish_every == 0) or self.best.is_evaluated(step)
        if step == committed or (step > committed and due):
            yield from self._publish(step)
        self.step = step
        if step > committed:
            self.unacked[batch.step] = done = m.StepDone(
                step=batch.step, version=self.version + self.changed, trained=bool(plan.rows), reason="",
                fates=plan.fates, stats=_stats(batch, plan, seconds, began - self.asked_at),
            )  # fmt: skip
            self.send(done)

    def _publish(self, step=None):
        yield lambda: not self.writing
        yield from self.copying()
        self.version, self.changed, self.writing = self.version + 1, False, True
        self.after(self.about(self.scenario.publish_s), self._written, self.version, step or self.step, self.model)
        if self.rng.random() < self.waiting_share:
            yield lambda: not self.writing
            yield self.about(0.2)

    def _written(self, version, step, model):
        self.world.models[version], self.writing = model, False
        info = publish(str(model.mark).encode(), self.world.folder / "weights", version, "", None, keep=1)
        self.published = self.best.announcement(step, info)
        self.send(self.published)
        self._wake()

    def _save(self):
        yield lambda: not self.saving
        self.saving = True
        self.after(self.about(self.scenario.publish_s), self._saved, self.step, (self.model, self.version))

    def _saved(self, step, content):
        self.world.checkpoints = dict([*self.world.checkpoints.items(), (step, content)][-2:])
        self.saving, self.checkpointed = False, m.Checkpointed(steps=tuple(self.world.checkpoints))
        self.send(self.checkpointed)
        self._wake()


def _stats(batch, plan, seconds, waited):
    rewards = [[rollout.reward for rollout in group.rollouts] for group in batch.groups]
    return m.StepStats(
        loss=0.0, grad_norm=1.0, reward_mean=sum(map(sum, rewards)) / max(len(plan.lags), 1), groups=len(rewards),
        zero_signal_groups=plan.zero_signal_groups, unsolved_groups=sum(not any(group) for group in rewards),
        mean_lag=0.0, max_lag=max(plan.lags, default=0), mismatch=0.0, effective_sample_size=1.0, seconds=seconds,
        pass_seconds=seconds, computed_tokens=sum(row.num_loss_tokens for row in plan.rows), padding_share=0.0,
        entropy=0.5, response_tokens=8.0, wait_seconds=waited,
    )  # fmt: skip
