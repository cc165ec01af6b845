"""The decisions of the allocation rule in the journal: plans, further rounds and draws, stops, and coefficients.

A replay carries out the recorded decisions and never asks the rule, so it gives the same groups under any later rule.
Only what is learned from their outcomes is computed again.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from copy import copy
from typing import Any, TypeVar

import msgspec

from gvm_stream.allocator.open_group import OpenBatch, OpenGroup, PlannedGroup, StoredPlan
from gvm_stream.allocator.planner import Decision, GroupCoefficients, GroupPlanner, OpenWork
from gvm_stream.allocator.prompts import Prompts
from gvm_stream.allocator.types import Exit
from gvm_stream.broker.evaluation.size import EvaluationSize
from gvm_stream.common.reward_signal import GroupRewards

Requests = list[tuple[int, int, frozenset[int]]]
"""As in `Prompts.requests`. They restore the position in the epoch."""


class _Decided(msgspec.Struct, frozen=True, array_like=True):
    subject: int
    """Number of the batch or of the group."""


class BatchPlanned(_Decided, tag="plan", frozen=True):
    groups: Sequence[StoredPlan]
    requests: Requests
    planning_state: dict[str, Any]


class GroupAdvanced(_Decided, tag="next", frozen=True):
    decisions: list[tuple[int, int, Exit | None, str, bool, StoredPlan | None]]
    """The fields of each `Decision`, with the number of its group."""
    counts: list[tuple[int, int, int, int, int, int, int]]
    """Number, `read`, `rounds`, `successes`, `failures`, `missing` and `pilot` of each group that it concerns."""
    piloting: int
    requests: Requests


class DrawnAgain(_Decided, tag="draw", frozen=True):
    again: bool


class GroupWeighted(_Decided, tag="weigh", frozen=True):
    coefficients: GroupCoefficients


class EvaluationSized(_Decided, tag="size", frozen=True):
    size: EvaluationSize


Decided = BatchPlanned | GroupAdvanced | DrawnAgain | GroupWeighted | EvaluationSized

T = TypeVar("T")
D = TypeVar("D", bound=Decided)


class DecisionRecorder:
    """Passes on the planner's decisions, and keeps them in `made`."""

    def __init__(self, planner: GroupPlanner) -> None:
        self._planner = planner
        self.made: list[Decided] = []
        self.planning_s = 0.0
        """CPU seconds of the plans, which a replay does not spend."""

    def plan_batch(
        self, prompts: Prompts, step: int, version: int, busy: Callable[[int], bool], exclude: frozenset[int]
    ) -> list[PlannedGroup]:
        began = time.thread_time()
        planned, requests = _watching(prompts, lambda: self._planner.plan_batch(prompts, step, version, busy, exclude))
        self.planning_s += time.thread_time() - began
        self.made.append(BatchPlanned(step, planned, requests, self._planner.planning_state()))
        return planned

    def advance(self, group: OpenGroup, work: OpenWork) -> Sequence[Decision]:
        return self._advanced(group, work, *_watching(work.prompts, lambda: self._planner.advance(group, work)))

    def after_drop(self, group: OpenGroup, work: OpenWork) -> Sequence[Decision]:
        return self._advanced(group, work, *_watching(work.prompts, lambda: self._planner.after_drop(group, work)))

    def draws_again(self, batch: OpenBatch, work: OpenWork) -> bool:
        self.made.append(decided := DrawnAgain(batch.number, self._planner.draws_again(batch, work)))
        return decided.again

    def coefficients(self, group: OpenGroup, outcomes: GroupRewards) -> GroupCoefficients:
        self.made.append(decided := GroupWeighted(group.number, self._planner.coefficients(group, outcomes)))
        return decided.coefficients

    def evaluation_size(self, step: int, proposed: EvaluationSize) -> EvaluationSize:
        self.made.append(EvaluationSized(step, copy(proposed)))
        return proposed

    def _advanced(
        self, group: OpenGroup, work: OpenWork, decisions: Sequence[Decision], requests: Requests
    ) -> Sequence[Decision]:
        groups = dict.fromkeys([group, *(decision.group for decision in decisions)])
        counts = [(g.number, g.read, g.rounds, g.successes, g.failures, g.missing, g.pilot) for g in groups]
        rows: list[Any] = [(decision.group.number, *decision[1:]) for decision in decisions]
        self.made.append(GroupAdvanced(group.number, rows, counts, work.batches[group.batch].piloting, requests))
        return decisions


class DecisionReplay:
    """Repeats recorded decisions. Its methods raise ValueError if the next one is about something else."""

    def __init__(self, planner: GroupPlanner, decisions: Iterable[Decided]) -> None:
        self._planner, self.left = planner, deque(decisions)

    def plan_batch(
        self, prompts: Prompts, step: int, version: int, busy: Callable[[int], bool], exclude: frozenset[int]
    ) -> list[PlannedGroup]:
        decided = self._next(BatchPlanned, step)
        _repeat(decided.requests, prompts, busy)
        self._planner.load_planning_state(decided.planning_state)
        return [planned_group(row, self._planner) for row in decided.groups]

    def advance(self, group: OpenGroup, work: OpenWork) -> Sequence[Decision]:
        decided = self._next(GroupAdvanced, group.number)
        _repeat(decided.requests, work.prompts, work.is_busy)
        work.batches[group.batch].piloting = decided.piloting
        for number, *counts in decided.counts:
            g = work.groups.get(number, group)  # a dropped group may have left
            g.read, g.rounds, g.successes, g.failures, g.missing, g.pilot = counts
        return [
            Decision(work.groups[number], more, exit, cause, dropped, plan and planned_group(plan, self._planner))
            for number, more, exit, cause, dropped, plan in decided.decisions
        ]

    after_drop = advance

    def draws_again(self, batch: OpenBatch, work: OpenWork) -> bool:
        return self._next(DrawnAgain, batch.number).again

    def coefficients(self, group: OpenGroup, outcomes: GroupRewards) -> GroupCoefficients:
        return self._next(GroupWeighted, group.number).coefficients

    def evaluation_size(self, step: int, proposed: EvaluationSize) -> EvaluationSize:
        return self._next(EvaluationSized, step).size

    def _next(self, kind: type[D], subject: int) -> D:
        decided = self.left.popleft() if self.left else None
        if not isinstance(decided, kind) or decided.subject != subject:
            found = f"{type(decided).__name__} of {decided.subject}" if decided else "none"
            raise ValueError(f"its next decision is {found}, expected {kind.__name__} of {subject}")
        return decided


def planned_group(row: StoredPlan, planner: GroupPlanner) -> PlannedGroup:
    group = PlannedGroup(*row)
    return group._replace(rule=planner.stopping_rule(group.rule)) if group.rule else group


def _watching(prompts: Prompts, decide: Callable[[], T]) -> tuple[T, Requests]:
    """Return the result of `decide`, and the requests for prompts that it has made."""
    requests = prompts.requests = Requests()
    try:
        return decide(), requests
    finally:
        prompts.requests = None


def _repeat(requests: Requests, prompts: Prompts, busy: Callable[[int], bool]) -> None:
    for count, version, exclude in requests:
        prompts.next(count, version, busy, exclude)
