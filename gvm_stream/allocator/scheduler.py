"""The open groups and batches, from planning until they are committed.

The planner decides when a group ends. Its outcomes then go into the estimates. Once its batch is committed, its error
and its cost go into the measured gain.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from heapq import heappop, heappush
from typing import Any

import msgspec

from gvm_stream.allocator.account import TokenAccount
from gvm_stream.allocator.carry_over import carry_over
from gvm_stream.allocator.closing import close_group, learn, learn_from_batch
from gvm_stream.allocator.ledger import Ledger
from gvm_stream.allocator.monitoring.monitor import Monitor
from gvm_stream.allocator.open_group import GroupState, OpenBatch, OpenGroup, PlannedGroup
from gvm_stream.allocator.planner import Decision, GroupPlanner
from gvm_stream.allocator.prompts import Prompts
from gvm_stream.allocator.statistics.reward_scale import RecentRewards, RewardFloor
from gvm_stream.allocator.types import (
    Cancelled,
    ClosedGroup,
    Disposition,
    Expired,
    Failed,
    Outcome,
    Scored,
    Unscorable,
    WorkItem,
)

DISPOSITION_OF: dict[type[Outcome], Disposition] = {
    Scored: Disposition.PENDING,
    Unscorable: Disposition.UNSCORABLE,
    Cancelled: Disposition.CANCELLED,
    Failed: Disposition.FAILED,
    Expired: Disposition.FAILED,
}
"""Disposition of the tokens of an attempt that ends with this outcome."""

UNMADE = (Failed, Expired)
"""Outcomes that are retried."""


class GroupScheduler:
    """The groups that are not committed or have rollouts running, and the batches that they belong to."""

    def __init__(
        self, planner: GroupPlanner, prompts: Prompts, ledger: Ledger, account: TokenAccount, monitor: Monitor
    ) -> None:
        self._settings, self._planner, self.prompts = planner.settings, planner, prompts
        self._ledger, self._account, self._monitor = ledger, account, monitor
        self.version = 0
        """Policy version after the newest committed batch."""
        self.batches: dict[int, OpenBatch] = {}
        """Batches that are not committed, by number."""
        self.groups: dict[int, OpenGroup] = {}
        """Groups that are not committed or have rollouts running, by number."""
        self._closed: dict[int, ClosedGroup] = {}
        self._next_group = 0
        self._busy: Counter[int] = Counter()
        """Number of entries in `groups` for each prompt."""
        self._launch: list[tuple[int, int]] = []
        """Heap of (step, group) of the groups with rollouts to issue. The oldest step is the most urgent."""
        self._pending: dict[int, tuple[int, float | None]] = {}
        """Id of a scored rollout without a disposition -> (group, squared gradient norm if reported later)."""

    # --- opening and launching ---

    def open_batch(self, number: int, min_version: int, planned: Iterable[PlannedGroup]) -> None:
        batch = self.batches[number] = OpenBatch(number=number, min_version=min_version)
        batch.variance_target = self._planner.planned_variance
        batch.relative_target = self._planner.relative_target
        self._open_all(batch, planned)

    def next_to_launch(self) -> OpenGroup | None:
        """Return the group whose rollouts are issued next, or None if there is nothing to issue."""
        while self._launch:
            number = self._launch[0][1]
            if self._wants_launch(number):
                return self.groups[number]
            heappop(self._launch)
        return None

    def min_version(self, group: OpenGroup) -> int:
        """Return the oldest policy version that may sample the group."""
        return max(group.min_version, self.batches[group.batch].min_version)

    def is_open(self, number: int) -> bool:
        group = self.groups.get(number)
        return group is not None and not group.over

    def is_busy(self, prompt: int) -> bool:
        """Return whether a group of the prompt is not committed or has rollouts running."""
        return self._busy[prompt] > 0

    # --- outcomes ---

    def record(self, item: WorkItem, outcome: Outcome) -> tuple[bool, tuple[ClosedGroup, ...]]:
        """Record the end of a rollout's last attempt. Return whether it is kept, and the groups that it has closed."""
        group = self.groups[item.group]
        if group.over:
            self._straggler(group, item, outcome)
            return False, ()
        self._account.add(DISPOSITION_OF[type(outcome)], outcome.tokens)
        group.tokens += outcome.tokens
        if not isinstance(outcome, Scored):
            group.failed += isinstance(outcome, UNMADE)
            group.record(item.index, None)
            return False, self._advance(group)
        self._pending[item.rollout_id] = (group.number, None)
        self.prompts.readmission.streak.clear()
        group.record(item.index, outcome)
        return True, () if group.unfinished and group.rule is None else self._advance(group)

    def attempt_failed(self, item: WorkItem, outcome: Outcome) -> None:
        """Record the end of an attempt that will be followed by another one."""
        self._account.add(DISPOSITION_OF[type(outcome)], outcome.tokens)
        self.groups[item.group].tokens += outcome.tokens

    def observe_grad_sq_norm(self, rollout_id: int, grad_sq_norm: float) -> bool:
        if rollout_id not in self._pending:
            return False
        number, known = self._pending[rollout_id]
        group = self.groups[number]
        entry = group.entries[group.rollout_ids.index(rollout_id)]
        if known is not None or not isinstance(entry, Scored) or entry.grad_sq_norm is not None:
            return False
        self._pending[rollout_id] = (number, grad_sq_norm)
        self._planner.estimates.observe_grad_sq_norms(group.prompt, [(entry.accepted, entry.tokens, grad_sq_norm)])
        return True

    def drop(self, number: int, reason: str) -> tuple[ClosedGroup, ...]:
        if not self.is_open(number):
            raise KeyError(f"group {number} is not open")
        group = self.groups[number]
        closed = self._close(Decision(group, exit="dropped", dropped=True), reason)
        return (closed, *self._carry_out(self._planner.decider.after_drop(group, self)))

    # --- batches ---

    def batch(self, step: int) -> tuple[ClosedGroup, ...] | None:
        if step not in self.batches or self.batches[step].open:
            return None
        closed = (self._closed[number] for number in self.batches[step].groups)
        return tuple(group for group in closed if group.members)

    def commit(
        self, step: int, version: int, dispositions: dict[Disposition, list[int]], tokens: dict[int, int]
    ) -> None:
        """`dispositions` names every rollout of the batch once, and `tokens` has the tokens of each."""
        batch = self.batches[step]
        groups = [(self.groups[number], self._closed[number]) for number in batch.groups]
        learn_from_batch(batch, groups, self._planner, self._monitor, lambda rollout_id: self._pending[rollout_id][1])
        for disposition, rollout_ids in dispositions.items():
            for rollout_id in rollout_ids:
                del self._pending[rollout_id]
            spent = sum(map(tokens.__getitem__, rollout_ids))
            self._account.move(Disposition.PENDING, disposition, spent, len(rollout_ids))
        for number in self.batches.pop(step).groups:
            del self._closed[number]
            self._committed(self.groups[number])
        self.version = version
        self.prompts.readmission.after_batch(self.prompts)
        if self._settings.carry_over and self.batches:
            self._complete_next()

    # --- state ---

    def state_dict(self) -> dict[str, Any]:
        return {
            "version": self.version,
            "steps": msgspec.to_builtins(list(self.batches.values())),
            "visits": [group.state_dict() for group in self.groups.values()],
            "closed": msgspec.to_builtins(list(self._closed.values())),
            "recent_rewards": msgspec.to_builtins([self._planner.recent_rewards, self._planner.reward_floor]),
            "next_visit": self._next_group,
            # `next_to_launch` removes outdated entries. They are left out here, because reading the queue must not
            # change the state.
            "launch": [list(entry) for entry in sorted({e for e in self._launch if self._wants_launch(e[1])})],
            "pending": [[rollout_id, *entry] for rollout_id, entry in self._pending.items()],
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.version = state["version"]
        self.batches = {batch.number: batch for batch in msgspec.convert(state["steps"], list[OpenBatch])}
        groups = (OpenGroup.from_state(one, self._planner.stopping_rule(one["rule"])) for one in state["visits"])
        self.groups = {group.number: group for group in groups}
        self._closed = {group.group: group for group in msgspec.convert(state["closed"], list[ClosedGroup])}
        recent = msgspec.convert(state.get("recent_rewards", [{}, {}]), tuple[RecentRewards, RewardFloor])
        self._planner.recent_rewards, self._planner.reward_floor = recent
        self._next_group = state["next_visit"]
        self._launch = [(step, number) for step, number in state["launch"]]
        self._pending = {rollout_id: (number, grad_sq_norm) for rollout_id, number, grad_sq_norm in state["pending"]}
        self._busy = Counter(group.prompt for group in self.groups.values())

    def forget_rewards(self) -> None:
        """Forget the reward levels, and the uncommitted batches, whose plans hold pass rates. `redo` must follow."""
        self._planner.recent_rewards, self._planner.reward_floor = RecentRewards(), RewardFloor()
        self.batches.clear()

    def redo(self) -> None:
        """Start every uncommitted batch again, with the same prompts and plans."""
        lost, self.groups = self.groups, {}
        self._closed.clear()
        self._launch.clear()
        self._pending.clear()
        self._busy.clear()
        for batch in self.batches.values():
            numbers, batch.groups = batch.groups, []
            batch.open = batch.piloting = 0
            for group in map(lost.__getitem__, numbers):
                self._open(batch, group.plan(), group.tried)

    # --- internals ---

    def _wants_launch(self, number: int) -> bool:
        """Return whether the group is open and has rollouts to issue."""
        return self.is_open(number) and len(self.groups[number].rollout_ids) < self.groups[number].size

    def _open_all(self, batch: OpenBatch, planned: Iterable[PlannedGroup]) -> None:
        for plan in planned:
            if plan.rollouts:
                self._open(batch, plan)

    def _open(self, batch: OpenBatch, plan: PlannedGroup, tried: int = 0) -> OpenGroup:
        group = OpenGroup(self._next_group, batch.number, plan, tried)
        self._planner.begin(group, batch)
        self._next_group += 1
        self.groups[group.number] = group
        self._busy[group.prompt] += 1
        batch.groups.append(group.number)
        batch.open += 1
        heappush(self._launch, (batch.number, group.number))
        return group

    def _advance(self, group: OpenGroup) -> tuple[ClosedGroup, ...]:
        return self._carry_out(self._planner.decider.advance(group, self))

    def _carry_out(self, decisions: Iterable[Decision]) -> tuple[ClosedGroup, ...]:
        """Launch further rollouts and end groups as the planner has decided. Return the groups closed."""
        closed = []
        for decision in decisions:
            group = decision.group
            if decision.replacement:
                self._replace(group, decision.replacement)
            if decision.exit:
                closed.append(self._close(decision))
            else:
                group.extend(decision.more)
                heappush(self._launch, (group.batch, group.number))
        return tuple(closed)

    def _replace(self, group: OpenGroup, plan: PlannedGroup) -> None:
        batch = self.batches[group.batch]
        position = batch.groups.index(group.number)
        # The measured gain counts the tokens of the replaced group as a cost of the new one.
        self._open(batch, plan, group.tried + 1).tokens = group.tokens
        batch.groups[position] = batch.groups.pop()

    def _close(self, decision: Decision, reason: str = "") -> ClosedGroup:
        group, dropped = decision.group, decision.dropped
        running = tuple((item.rollout_id, item.attempt) for item in map(self._ledger.item, group.running()) if item)
        drain = self._settings.on_close == "drain"
        group.stragglers = len(running)
        cancel = () if drain else running
        closed = close_group(decision, self.prompts.ids[group.prompt], self._planner, reason, cancel)
        if unused := closed.unused:
            for rollout_id in unused:
                del self._pending[rollout_id]
            self._account.move(Disposition.PENDING, Disposition.ZERO_SIGNAL, group.tokens_of(unused), len(unused))
        batch = self.batches[group.batch]
        batch.open -= 1
        if not (drain and running):
            learn(group, self._planner, self.prompts, self.version)
        if group.failed and group.failed == group.ended >= group.first:  # `target` may count running rollouts, too
            self.prompts.readmission.failed(self.prompts, group.prompt)
        if dropped and group.number not in batch.groups:
            self._committed(group)
        else:
            self._closed[group.number] = closed
        if self._settings.carry_over:
            if (first := self.batches[min(self.batches)]) is batch or first.open:  # a complete one never changes
                self._complete_next()
        elif not (batch.open or dropped) and self._planner.decider.draws_again(batch, self):
            self._draw_again(batch)
        return closed

    def _complete_next(self) -> None:
        """Complete the next batch with finished groups if that is possible, also after each of its further draws."""
        batches = [*self.batches.values()]
        while not batches[0].open or carry_over(batches, self.groups):
            self._launch = sorted((group.batch, n) for n, group in self.groups.items() if self._wants_launch(n))
            if not self._planner.decider.draws_again(batches[0], self):
                return
            self._draw_again(batches[0])

    def _draw_again(self, batch: OpenBatch) -> None:
        """Add groups of further prompts. Those without signal stay, so that rewards and gains are measured on all."""
        batch.draws += 1
        taken = frozenset(self.groups[number].prompt for number in batch.groups)
        planned = self._planner.decider.plan_batch(self.prompts, batch.number, self.version, self.is_busy, taken)
        self._open_all(batch, planned)

    def _straggler(self, group: OpenGroup, item: WorkItem, outcome: Outcome) -> None:
        """Record the outcome of a rollout whose group had already ended."""
        drain = self._settings.on_close == "drain"
        disposition = DISPOSITION_OF[type(outcome)]
        if disposition is Disposition.PENDING:
            disposition = Disposition.ZERO_SIGNAL if drain else Disposition.CANCELLED
        self._account.add(disposition, outcome.tokens)
        group.tokens += outcome.tokens
        group.record(item.index, outcome if isinstance(outcome, Scored) else None)
        group.stragglers -= 1
        if not group.stragglers:
            if drain:
                learn(group, self._planner, self.prompts, self.version)
            if group.state is GroupState.COMMITTED:
                self._forget(group)

    def _committed(self, group: OpenGroup) -> None:
        """Mark the group as committed, and forget it unless some of its rollouts are running."""
        group.state = GroupState.COMMITTED
        if not group.stragglers:
            self._forget(group)

    def _forget(self, group: OpenGroup) -> None:
        del self.groups[group.number]
        self._busy[group.prompt] -= 1
