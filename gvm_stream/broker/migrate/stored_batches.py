"""Applies the rest of an old journal without its allocation rule: the stored batches say whose each result is.

The history, the evaluations and the numbers of tokens stay whole. A result that no stored batch names is credited to no
prompt, so the batches that were not committed are sampled again.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, cast

import msgspec
from msgspec.structs import replace

from gvm_stream.allocator.closing import learn
from gvm_stream.allocator.open_group import OpenGroup, PlannedGroup
from gvm_stream.allocator.prompts import Prompts
from gvm_stream.allocator.scheduler import DISPOSITION_OF
from gvm_stream.allocator.types import Disposition, Scored, Unscorable, WorkItem
from gvm_stream.broker.history.rewards import watch_reward, watch_verdict
from gvm_stream.broker.migrate.journal import OldAsked, OldDecider, OldRunState, TrendsBegan
from gvm_stream.broker.run_state import Effects, RunState
from gvm_stream.broker.storage.journal import AttemptResult, Entry, Trained
from gvm_stream.sample import is_evaluation
from gvm_stream.stream.protocol.messages import StepDone


class StoredRollout(msgspec.Struct, frozen=True):
    work: int
    """Its rollout id."""


class StoredGroup(msgspec.Struct, frozen=True):
    """What the `TrainGroup` of every release has."""

    prompt: str
    prompt_tokens: bytes
    prior: tuple[float, float]
    rollouts: tuple[StoredRollout, ...]


class StoredBatch(msgspec.Struct, frozen=True):
    groups: tuple[StoredGroup, ...]


def follow_batches(state: RunState, batches: Mapping[int, Sequence[StoredGroup]]) -> None:
    """Let a state within `as_written` apply all further entries by these batches."""
    state.__class__ = StateByBatches
    cast("StateByBatches", state).follow(batches)


class StateByBatches(OldRunState):
    def follow(self, batches: Mapping[int, Sequence[StoredGroup]]) -> None:
        self._batches = batches
        self._scored: dict[int, AttemptResult] = {}
        """Results that wait for their batch, by rollout id."""
        self._learned: set[int] = set()
        """Those of them that the estimates have already."""
        self._ended: set[tuple[int, int]] = set()
        """(Rollout id, attempt) of the results from here on."""
        self._tokens = {prompt.id: prompt.tokens for prompt in self._prompts.train} if self._prompts else {}
        self._take_open_groups()
        self.owners = {rollout_id: owner for rollout_id, owner in self.owners.items() if is_evaluation(rollout_id)}
        self.allocator.planner.decider = self._decisions = EmptyPlans(self.allocator.planner)

    def finish(self) -> None:
        self.allocator.redo_uncommitted()
        self.record.rewards.parts.clear()
        del self._batches, self._scored, self._learned, self._ended, self._tokens
        super().finish()

    def apply(self, entry: Entry | OldAsked | TrendsBegan) -> None:
        match entry:
            case OldAsked():
                for _ in range(entry.issued - len(self.apply_asked(entry.owner, entry.slots, entry.version))):
                    self._issue()
            case Trained():
                self._credit(entry.done)
                self._open_empty_batch()
                super().apply(replace(entry, done=replace(entry.done, fates={}, energies={})))
            case _:
                super().apply(entry)

    def step_of(self, item: WorkItem) -> int:
        return item.step

    @property
    def _samples(self) -> bool:
        return False

    def _take_open_groups(self) -> None:
        """Take the uncommitted batches out of the allocator, and keep their results."""
        saved: dict[str, Any] = self.allocator.state_dict()
        drains = self.allocator.settings.on_close == "drain"
        for group in (OpenGroup.from_state(one, None) for one in saved["visits"]["visits"]):
            for rollout_id, outcome in zip(group.rollout_ids, group.entries, strict=True):
                if isinstance(outcome, Scored):
                    self._scored[rollout_id] = AttemptResult(rollout_id, 0, outcome)
            if group.over and not (drains and group.stragglers):
                self._learned.update(group.rollout_ids)
        saved["visits"] |= {key: [] for key in ("steps", "visits", "closed", "launch", "pending")}
        self.allocator.load_state_dict(saved | {"retry": []})
        self._configure()

    def _issue(self) -> WorkItem:
        """Count an attempt whose prompt is not known. It takes an id, so that no later rollout gets a stored one."""
        return self.allocator.ledger.issue(group=0, prompt="", index=0, step=0, min_version=0, reason="")

    def _tell(self, result: AttemptResult, effects: Effects) -> int | None:
        if is_evaluation(result.rollout_id):
            return super()._tell(result, effects)
        if (result.rollout_id, result.attempt) in self._ended:  # the late report of an attempt that has expired
            return None
        self._ended.add((result.rollout_id, result.attempt))
        ledger, outcome = self.allocator.ledger, result.outcome
        item = next(iter(ledger.running()), None) or self._issue()
        ledger.finish(item.rollout_id, item.attempt, outcome)
        self.allocator.account.add(DISPOSITION_OF[type(outcome)], outcome.tokens)
        if isinstance(outcome, Scored):
            self._scored[result.rollout_id] = result
        elif isinstance(outcome, Unscorable):
            self.record.judge(outcome.reason)
        return None

    def _credit(self, done: StepDone) -> None:
        """Give the results of a batch to their prompts, if it is still stored, and their tokens to their fates."""
        if missing := {rollout_id for ids in done.fates.values() for rollout_id in ids} - self._scored.keys():
            raise ValueError(f"batch {done.step} has {len(missing)} rollouts without a result")
        for group in self._batches.get(done.step, ()):
            if not self._learned.intersection(rollout.work for rollout in group.rollouts):
                self._learn(group, done)
        for fate, rollout_ids in done.fates.items():
            for rollout_id in rollout_ids:
                tokens = self._scored.pop(rollout_id).outcome.tokens
                self.allocator.account.move(Disposition.PENDING, Disposition(fate), tokens)

    def _learn(self, stored: StoredGroup, done: StepDone) -> None:
        allocator, position = self.allocator, self.allocator.prompts.position[stored.prompt]
        results = [self._scored[rollout.work] for rollout in stored.rollouts]
        group = OpenGroup(0, done.step, PlannedGroup(position, len(results), 1.0, stored.prior, False, None))
        group.assisted = stored.prompt_tokens != self._tokens.get(stored.prompt, stored.prompt_tokens)
        for index, result in enumerate(results):
            outcome = cast("Scored", result.outcome)
            outcome = replace(outcome, grad_sq_norm=done.energies.get(result.rollout_id, outcome.grad_sq_norm))
            group.launch(result.rollout_id)
            group.record(index, outcome)
            allocator.estimates.rewards.paused = outcome.success is None
            self.categories.sampled(position, outcome)
            if result.rejected:
                self.rejected.observe(stored.prompt, result.rejected)
            if (result.rollout_id, result.attempt) in self._ended:  # the history has the earlier ones
                self._watch(result, outcome, stored.prompt, done.step)
        learn(group, allocator.planner, allocator.prompts, allocator.version)

    def _watch(self, result: AttemptResult, outcome: Scored, prompt: str, step: int) -> None:
        item = WorkItem(
            rollout_id=result.rollout_id,
            attempt=0,
            group=0,
            prompt=prompt,
            index=0,
            step=step,
            min_version=0,
            reason="",
        )
        watch_reward(self, item, outcome, result)
        watch_verdict(self, item, result, quarantine=self.config.verifier.quarantine_flaky)

    def _open_empty_batch(self) -> None:
        cast("EmptyPlans", self._decisions).step = self.allocator.committed_steps
        self.allocator.ask(1, self.allocator.version)


class EmptyPlans(OldDecider):
    """Plans one batch without groups, which can be committed at once."""

    step: int | None = None

    def plan_batch(
        self, prompts: Prompts, step: int, version: int, busy: Callable[[int], bool], exclude: frozenset[int]
    ) -> list[PlannedGroup]:
        if step != self.step:
            return []
        prompts.next(self._planner.settings.prompts_per_step, version, busy)  # the epoch goes on
        return [PlannedGroup(0, 0, 0.0, (1.0, 1.0), False, None)]

    def draws_again(self, *_: object) -> bool:
        return False
