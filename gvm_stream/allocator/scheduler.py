"""The open groups and batches, from planning until they are committed.

A group ends when its planned rollouts have ended, or when its stopping rule says so. Its outcomes then go into the
estimates. Once its batch is committed, its error and its cost go into the measured gain.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from heapq import heappop, heappush
from typing import Any

import msgspec

from gvm_stream.allocator.account import TokenAccount
from gvm_stream.allocator.carry_over import carry_over
from gvm_stream.allocator.closing import close_group, learn, real_rewards
from gvm_stream.allocator.feedback import DrawnGroup
from gvm_stream.allocator.ledger import Ledger
from gvm_stream.allocator.monitoring.monitor import Monitor
from gvm_stream.allocator.open_group import GroupState, OpenBatch, OpenGroup
from gvm_stream.allocator.planner import PlannedGroup, Planner
from gvm_stream.allocator.prompts import Prompts
from gvm_stream.allocator.rule import TargetProgress
from gvm_stream.allocator.statistics.reward_scale import RecentRewards, RewardFloor
from gvm_stream.allocator.types import (
    Cancelled,
    ClosedGroup,
    Disposition,
    Exit,
    Expired,
    Failed,
    Outcome,
    Scored,
    Unscorable,
    WorkItem,
)
from gvm_stream.reward_signal import GroupRewards, RewardScale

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
MAX_MISSING = 4
"""Number of rollouts without a verdict for each scored one at which a group gives up its variance target."""


class GroupScheduler:
    """The groups that are not committed or have rollouts running, and the batches that they belong to."""

    def __init__(
        self,
        planner: Planner,
        prompts: Prompts,
        ledger: Ledger,
        account: TokenAccount,
        monitor: Monitor,
        replacement: Callable[[frozenset[int]], list[int]],
    ) -> None:
        """`replacement(exclude)` returns a prompt to sample in place of one without signal; [] if there is none."""
        self._settings, self._capabilities = planner.settings, planner.capabilities
        self._planner, self._prompts, self._ledger, self._account = planner, prompts, ledger, account
        self._monitor, self._replacement = monitor, replacement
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
        self._prompts.readmission.streak.clear()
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
        piloting = self._is_pilot(group) and group.unfinished > 0
        closed: tuple[ClosedGroup, ...] = self._close(group, "dropped", reason, dropped=True)
        return closed + self._pilot_ended(group) if piloting else closed

    # --- batches ---

    def batch(self, step: int) -> tuple[ClosedGroup, ...] | None:
        if step not in self.batches or self.batches[step].open:
            return None
        closed = (self._closed[number] for number in self.batches[step].groups)
        return tuple(group for group in closed if group.members)

    def reward_scale(self, groups: Iterable[ClosedGroup]) -> RewardScale:
        batch = [*map(_rewards_of, groups)]
        return self._planner.recent_rewards.after(batch).scale(batch)

    def commit(
        self, step: int, version: int, dispositions: dict[Disposition, list[int]], tokens: dict[int, int]
    ) -> None:
        """`dispositions` names every rollout of the batch once, and `tokens` has the tokens of each."""
        self._measure(self.batches[step])
        self._remember_rewards(self.batch(step) or ())
        for disposition, rollout_ids in dispositions.items():
            for rollout_id in rollout_ids:
                del self._pending[rollout_id]
            spent = sum(map(tokens.__getitem__, rollout_ids))
            self._account.move(Disposition.PENDING, disposition, spent, len(rollout_ids))
        for number in self.batches.pop(step).groups:
            del self._closed[number]
            self._committed(self.groups[number])
        self.version = version
        self._prompts.readmission.after_batch(self._prompts)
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
        self.groups = {group.number: group for group in map(OpenGroup.from_state, state["visits"])}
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
        if group.rule is not None:
            group.extend(group.rollouts_to_add(self._settings.rounds_ahead))
        self._next_group += 1
        self.groups[group.number] = group
        self._busy[group.prompt] += 1
        batch.groups.append(group.number)
        batch.open += 1
        batch.piloting += self._capabilities.two_stage and not group.shadow
        heappush(self._launch, (batch.number, group.number))
        return group

    def _advance(self, group: OpenGroup) -> tuple[ClosedGroup, ...]:
        """Ask for more rollouts, end the group, or wait, depending on the outcomes. Return the groups closed."""
        if group.rule is not None:
            return self._advance_by_rule(group)
        if group.unfinished:
            return ()
        if group.target_rule and (progress := group.progress()):
            return self._advance_to_target(group, progress, rounds=group.target_rule.rounds)
        if self._is_pilot(group):
            return self._pilot_ended(group)
        if self._capabilities.refills and self._wants_refill(group) and self._refill(group):
            return self._close(group, "no_signal", dropped=True)
        return self._close(group, "all_ended")

    def _advance_by_rule(self, group: OpenGroup) -> tuple[ClosedGroup, ...]:
        if group.read_on():
            return self._close(group, "rule")
        if group.missing > self._settings.max_rollouts:
            return self._close(group, "missing_verdicts", dropped=True)
        more = group.rollouts_to_add(self._settings.rounds_ahead)
        if more > 0:
            group.extend(more)
            heappush(self._launch, (group.batch, group.number))
        return ()

    def _advance_to_target(
        self, group: OpenGroup, progress: TargetProgress, *, rounds: bool
    ) -> tuple[ClosedGroup, ...]:
        """Launch the next round, or end the group. Rollouts without a verdict are replaced, unless nearly all are."""
        scored = len(progress.weights)
        if not (more := progress.round_end - scored):
            return self._close(group, "variance_target" if progress.variance_ratio <= 1 else "max_rollouts")
        if not rounds:
            return self._close(group, "all_ended")
        missing = group.size - scored
        if group.failed == group.size or missing >= MAX_MISSING * (scored + 2):
            return self._close(group, "missing_verdicts")
        group.missing = missing
        group.extend(more)
        heappush(self._launch, (group.batch, group.number))
        return ()

    def _is_pilot(self, group: OpenGroup) -> bool:
        """Return whether the group is in the first of two stages."""
        return self._capabilities.two_stage and not group.shadow and not group.pilot

    def _pilot_ended(self, group: OpenGroup) -> tuple[ClosedGroup, ...]:
        batch = self.batches[group.batch]
        batch.piloting -= 1
        groups = [group for group in map(self.groups.__getitem__, batch.groups) if not (group.shadow or group.over)]
        return self._second_stage(batch, groups) if groups and not batch.piloting else ()

    def _second_stage(self, batch: OpenBatch, groups: list[OpenGroup]) -> tuple[ClosedGroup, ...]:
        prompts, pilot = [group.prompt for group in groups], tuple(group.outcomes() for group in groups)
        sizes = self._planner.second_stage(prompts, pilot, batch.number, self.version)
        closed: tuple[ClosedGroup, ...] = ()
        for group, size in zip(groups, sizes, strict=True):
            group.begin_second_stage(size)
            if size:
                heappush(self._launch, (group.batch, group.number))
            else:
                closed += self._close(group, "empty_stage")
        return closed

    def _wants_refill(self, group: OpenGroup) -> bool:
        return not group.shadow and self._planner.policy.refill(group.outcomes(), group.tried)

    def _refill(self, group: OpenGroup) -> bool:
        """Open a group of another prompt in place of this one. Return False if there is no other prompt."""
        batch = self.batches[group.batch]
        exclude = frozenset(self.groups[number].prompt for number in batch.groups) | {group.prompt}
        prompts = self._replacement(exclude)
        if not prompts:
            return False
        position = batch.groups.index(group.number)
        plan = self._planner.replacement_group(prompts[0], group.first, self.version)
        # The measured gain counts the tokens of the replaced group as a cost of the new one.
        self._open(batch, plan, group.tried + 1).tokens = group.tokens
        batch.groups[position] = batch.groups.pop()
        return True

    def _close(self, group: OpenGroup, exit: Exit, reason: str = "", *, dropped: bool = False) -> tuple[ClosedGroup]:
        running = tuple((item.rollout_id, item.attempt) for item in map(self._ledger.item, group.running()) if item)
        drain = self._settings.on_close == "drain"
        group.state, group.stragglers = GroupState.CANCELLED if dropped else GroupState.COMPLETE, len(running)
        cancel = () if drain else running
        closed = close_group(group, self._prompts.ids[group.prompt], self._planner, exit, reason, cancel)
        if unused := closed.unused:
            for rollout_id in unused:
                del self._pending[rollout_id]
            self._account.move(Disposition.PENDING, Disposition.ZERO_SIGNAL, group.tokens_of(unused), len(unused))
        batch = self.batches[group.batch]
        batch.open -= 1
        if not (drain and running):
            learn(group, self._planner, self._prompts, self.version)
        if group.failed and group.failed == group.ended >= group.first:  # `target` may count running rollouts, too
            self._prompts.readmission.failed(self._prompts, group.prompt)
        if dropped and group.number not in batch.groups:
            self._committed(group)
        else:
            self._closed[group.number] = closed
        if self._settings.carry_over:
            if (first := self.batches[min(self.batches)]) is batch or first.open:  # a complete one never changes
                self._complete_next()
        elif not (batch.open or dropped) and self._lacks_signal(batch):
            self._draw_again(batch)
        return (closed,)

    def _complete_next(self) -> None:
        """Complete the next batch with finished groups if that is possible, also after each of its further draws."""
        batches = [*self.batches.values()]
        while not batches[0].open or carry_over(batches, self.groups):
            self._launch = sorted((group.batch, n) for n, group in self.groups.items() if self._wants_launch(n))
            if not self._lacks_signal(batches[0]):
                return
            self._draw_again(batches[0])

    def _lacks_signal(self, batch: OpenBatch) -> bool:
        """Return whether a complete batch has verdicts and draws left, but too few groups with signal."""
        if batch.draws >= self._capabilities.max_draws:
            return False
        scored = self.batch(batch.number) or ()
        if self._settings.coefficient == "rloo" and self._planner.uses_reward_scale:
            scale, threshold = self.reward_scale(scored), self._planner.signal_threshold
            signal = sum(scale.has_signal(_rewards_of(group), group.prior, threshold) for group in scored)
        else:
            signal = sum(any(member.coefficient for member in group.members) for group in scored)
        return bool(scored) and signal < self._capabilities.min_signal_groups

    def _remember_rewards(self, groups: tuple[ClosedGroup, ...]) -> None:
        self._planner.recent_rewards = self._planner.recent_rewards.after([*map(_rewards_of, groups)])
        if self._planner.uses_reward_scale:
            outcomes = (self.groups[one.group].counted_outcomes() for one in groups)
            self._planner.reward_floor.add(real_rewards(scored, self._planner) for scored in outcomes)

    def _draw_again(self, batch: OpenBatch) -> None:
        """Add groups of further prompts. Those without signal stay, so that rewards and gains are measured on all."""
        batch.draws += 1
        taken = frozenset(self.groups[number].prompt for number in batch.groups)
        self._open_all(batch, self._planner.plan_batch(self._prompts, batch.number, self.version, self.is_busy, taken))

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
                learn(group, self._planner, self._prompts, self.version)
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

    def _measure(self, batch: OpenBatch) -> None:
        """Give a batch to the monitor, and its tokens and variances to the price and the rule's feedback."""
        groups = [self.groups[number] for number in batch.groups]
        complete = [(group, self._closed[group.number]) for group in groups if group.state is GroupState.COMPLETE]
        variances = self._monitor.observe_batch(batch, complete, lambda rollout_id: self._pending[rollout_id][1])
        self._monitor.observe_stops([(group, self._closed[group.number]) for group in groups])
        if self._planner.curriculum_strength is not None:
            drawn = [
                DrawnGroup(closed.members[: group.first], group.prior, group.sampling_prob, group.preference)
                for group, closed in complete
                if group.target_rule and closed.members and not group.assisted
            ]
            self._planner.feedback.curriculum.observe(drawn, self._planner.estimates.rewards.unit or 1)
        target = batch.relative_target
        if target and (self._capabilities.meets_target or target == self._settings.variance_target):
            observed = [(one, self.groups[number].progress()) for number, one in variances.items()]
            self._planner.feedback.observe(target, observed, pooled=self._capabilities.meets_target)
        if self._capabilities.design == "sequential" and (ruled := [g for g in groups if g.rule is not None]):
            self._planner.spent(len(ruled), sum(len(g.rollout_ids) for g in ruled), sum(g.tokens for g in ruled))


def _rewards_of(group: ClosedGroup) -> GroupRewards:
    return GroupRewards([member.reward for member in group.members], [member.accepted for member in group.members])
