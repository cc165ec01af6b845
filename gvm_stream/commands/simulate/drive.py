"""A run in simulated time: samplers ask the allocator for work and tell it outcomes, and a learner commits batches."""

from __future__ import annotations

import heapq
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from typing import NamedTuple

from gvm_stream.allocator.online import OnlineAllocator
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
from gvm_stream.commands.simulate.world import SimulatedRollout, World

Key = tuple[int, int]
"""(rollout id, attempt), the identity of an attempt."""


@dataclass(frozen=True)
class SimulatedStep:
    """A batch at the moment when it is complete and the learner takes it."""

    number: int
    version: int
    """Policy version that the batch updates."""
    groups: tuple[ClosedGroup, ...]
    correct: dict[int, bool]
    """Maps each rollout id scored for this batch to whether the response is right, whatever the verifier said."""
    generated: float
    """Tokens generated for this batch and earlier ones, of any disposition, with the fixed cost of groups."""
    prompts: int
    """Number of prompts that share the batch."""


class _Attempt(NamedTuple):
    item: WorkItem
    rollout: SimulatedRollout
    started: float
    version: int

    @property
    def key(self) -> Key:
        return self.item.rollout_id, self.item.attempt


def drive(allocator: OnlineAllocator, world: World, *, steps: int, slots: int = 256) -> Iterator[SimulatedStep]:
    """Simulate `steps` batches with `slots` rollouts at a time. Yield each batch before it is committed.

    The allocator must have the prompts `world.ids` and must have been started. A token takes one unit of time, so that
    short responses come back first. The learner takes no time and makes one policy version from every batch.
    Cancellations take effect at once and report the tokens generated so far. The owner of an expired attempt continues
    and reports later. Rollouts that are still running at the end are cancelled. Raise RuntimeError if the allocator has
    no work although its batch is not complete.
    """
    host = _Host(allocator, world)
    while allocator.committed_steps < steps:
        groups = allocator.batch(allocator.committed_steps)
        if groups is None:
            host.advance(slots)
        else:
            yield host.take(groups)
            host.commit(groups)
    host.cancel_all()


class _Host:
    def __init__(self, allocator: OnlineAllocator, world: World) -> None:
        self._allocator, self._world = allocator, world
        self._now = 0.0
        self._running: dict[Key, _Attempt] = {}
        self._reports: list[tuple[float, int, _Attempt, Outcome]] = []
        """Heap of future reports, ordered by time and then by launch order."""
        self._scheduled = 0
        self._cancelled: set[Key] = set()
        self._correct: dict[int, tuple[int, bool]] = {}
        """Maps rollout ids to the last batch that may take them, and to their correctness."""
        self._tokens: defaultdict[int, float] = defaultdict(float)
        """Maps each batch to its number of generated tokens."""

    @property
    def _version(self) -> int:
        return self._allocator.committed_steps

    def advance(self, slots: int) -> None:
        """Fill the free slots, then advance to the next report."""
        for item in self._allocator.ask(slots - len(self._running), self._version):
            self._launch(item)
        if not self._reports:
            raise RuntimeError(f"the allocator has no work though batch {self._version} is not complete")
        self._now, _, attempt, outcome = heapq.heappop(self._reports)
        if attempt.key in self._cancelled:
            self._cancelled.remove(attempt.key)
            return
        self._running.pop(attempt.key, None)
        self._report(attempt, outcome)
        if isinstance(outcome, Expired):
            self._schedule(self._now + attempt.rollout.tokens - outcome.tokens, attempt, _scored(attempt))

    def take(self, groups: tuple[ClosedGroup, ...]) -> SimulatedStep:
        number = self._allocator.committed_steps
        generated = sum(tokens for batch, tokens in self._tokens.items() if batch <= number)
        prompts = self._allocator.prompts_in(number)
        correct = {rollout_id: right for rollout_id, (_, right) in self._correct.items()}
        self._correct = {rollout_id: known for rollout_id, known in self._correct.items() if known[0] > number}
        return SimulatedStep(number, self._version, groups, correct, generated, prompts)

    def commit(self, groups: tuple[ClosedGroup, ...]) -> None:
        dispositions: dict[Disposition, list[int]] = {Disposition.TRAINED: [], Disposition.ZERO_SIGNAL: []}
        for group in groups:
            signal = any(member.coefficient for member in group.members)
            disposition = Disposition.TRAINED if signal else Disposition.ZERO_SIGNAL
            dispositions[disposition] += [member.rollout_id for member in group.members]
        self._allocator.commit(self._allocator.committed_steps, self._version + 1, dispositions)

    def cancel_all(self) -> None:
        while self._running:
            self._cancel(next(iter(self._running)))

    def _launch(self, item: WorkItem) -> None:
        rollout = self._world.rollout(int(item.prompt), self._version)
        attempt = _Attempt(item, rollout, self._now, self._version)
        self._running[attempt.key] = attempt
        self._correct[item.rollout_id] = self._allocator.steps_of(item)[-1], rollout.correct
        if item.index == item.attempt == 0:
            self._tokens[item.step] += self._world.settings.prompt_tokens
        self._schedule(self._now + rollout.made, attempt, _outcome(attempt))

    def _schedule(self, time: float, attempt: _Attempt, outcome: Outcome) -> None:
        self._scheduled += 1
        heapq.heappush(self._reports, (time, self._scheduled, attempt, outcome))

    def _report(self, attempt: _Attempt, outcome: Outcome) -> None:
        before = self._allocator.account.generated
        result = self._allocator.tell(*attempt.key, outcome)
        self._tokens[attempt.item.step] += self._allocator.account.generated - before
        for key in result.cancel:
            self._cancel(key)

    def _cancel(self, key: Key) -> None:
        attempt = self._running.pop(key)
        self._cancelled.add(key)
        self._report(attempt, Cancelled(reason="no longer needed", tokens=int(self._now - attempt.started)))


def _outcome(attempt: _Attempt) -> Outcome:
    rollout = attempt.rollout
    match rollout.fault:
        case "failed":
            return Failed(reason="simulated crash", tokens=rollout.made)
        case "expired":
            return Expired(reason="simulated silence", tokens=rollout.made)
        case "unscorable":
            return Unscorable(reason="simulated verifier crash", tokens=rollout.tokens, seconds=0.0)
        case None:
            return _scored(attempt)


def _scored(attempt: _Attempt) -> Scored:
    rollout = attempt.rollout
    return Scored(
        reward=float(rollout.accepted),
        tokens=rollout.tokens,
        seconds=float(rollout.tokens),
        oldest_version=attempt.version,
        grad_sq_norm=rollout.energy,
    )
