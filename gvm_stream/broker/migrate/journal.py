"""Replays the snapshots and journals of revisions 0 to 7, and leaves a state of today's revision.

These journals lack the decisions of the allocation rule: up to revision 5 all of them, later all but the first plans.
So they lead to the stored state only under the rules that they were written with, and `replay_check.py` finds out
whether they do on this processor.

Commits up to 14a68be wrote revision 0, 079d087b wrote 1, 2370dab9 and 0c76aed3 wrote 4, 0a835b18 wrote 5, and 2411fc60
wrote 6. What their rules share with today's is not copied here; `tests/broker/migrate/` fails if a change touches it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from typing import Any, Union, cast, get_args

import msgspec
from msgspec.structs import astuple, replace

from gvm_stream.allocator.adaptive.planner import AdaptivePlanner
from gvm_stream.allocator.estimates.population import Population
from gvm_stream.allocator.open_group import OpenBatch, PlannedGroup, StoredPlan
from gvm_stream.allocator.planner import GroupPlanner, OpenWork
from gvm_stream.allocator.prompts import Prompts
from gvm_stream.allocator.published.selection import Dapo
from gvm_stream.allocator.statistics.reward_scale import RecentRewards, RewardFloor
from gvm_stream.allocator.types import Scored
from gvm_stream.broker.evaluation.heldout_rounds import EvalRound
from gvm_stream.broker.history.record import Record
from gvm_stream.broker.migrate.first_rule import FirstAdaptivePlanner, FirstRecentRewards
from gvm_stream.broker.migrate.second_rule import SecondAdaptivePlanner, SecondRecentRewards
from gvm_stream.broker.resume.added_prompts import describe_prompts
from gvm_stream.broker.run_state import Effects, RunState
from gvm_stream.broker.storage.decisions import Decided, planned_group
from gvm_stream.broker.storage.journal import (
    REVISION,
    Asked,
    AttemptResult,
    Entry,
    GroupsBegan,
    RewardCodeRead,
    Trained,
    Upgraded,
)
from gvm_stream.common.reward_signal import GroupRewards


class OldAsked(msgspec.Struct, tag="ask", frozen=True, array_like=True):
    """`Asked`, with the encoded first plans of new batches in place of all decisions; None up to revision 5."""

    owner: str
    slots: int
    version: int
    issued: int
    choices: tuple[tuple[int, int, int], ...] = ()
    plans: tuple[bytes, ...] | None = None


class TrendsBegan(msgspec.Struct, tag="trends", frozen=True, array_like=True):
    """From here on, learned estimates follow trends and start from the first evaluation. Up to 569f97a they did not."""


_KINDS = OldAsked, TrendsBegan, *(kind for kind in get_args(Entry) if kind is not Asked)
decode_old_entry: Callable[[bytes], Any] = msgspec.msgpack.Decoder(Union[_KINDS]).decode  # noqa: UP007

_RULES: list[tuple[type[AdaptivePlanner], type[RecentRewards]]] = [
    (FirstAdaptivePlanner, FirstRecentRewards),
    (SecondAdaptivePlanner, SecondRecentRewards),
    (AdaptivePlanner, RecentRewards),
]
_LATER_KEYS = {
    **dict.fromkeys(("published", "last", "length", "costs")),
    **{key: {} for key in ("rejected", "unscorable", "evaluation_size", "stops", "categories")},
    **{"reward_code": "", "lost_batches": 0, "comparing": ()},
}
"""The keys that snapshots have gained, with their values before that."""


def revision_of(snapshot: dict[str, Any] | None, journal: Sequence[bytes]) -> int:
    """Return the revision that a stored run begins with."""
    if snapshot is not None:
        return int(snapshot.get("revision", 0))
    with suppress(msgspec.MsgspecError):  # the replay reports an entry that cannot be read
        first = decode_old_entry(journal[0]) if journal else Upgraded(REVISION)
        return first.revision if isinstance(first, Upgraded) else 0
    return 0


@contextmanager
def as_written(state: RunState, snapshot: dict[str, Any] | None) -> Iterator[None]:
    """Let a new state load and apply what an earlier revision has written. After the block, it has today's rules."""
    planner, policy = state.allocator.planner, state.allocator.planner.policy
    if isinstance(policy, Dapo) and "length" not in (snapshot or {}):  # after 569f97a, its runs began with a snapshot
        planner.policy = replace(policy, metric="reward")
    state.__class__ = OldRunState  # the dispatcher's parts hold this object
    cast("OldRunState", state).begin()
    if snapshot is None:  # a snapshot has its own features
        cast("OldRunState", state).describe_without_templates()
    yield
    cast("OldRunState", state).finish()
    state.__class__, planner.policy = RunState, policy


class OldRunState(RunState):
    def begin(self) -> None:
        self._revision, self._trends = 0, False
        self._decisions = self.allocator.planner.decider = OldDecider(self.allocator.planner)
        self._configure()

    def describe_without_templates(self) -> None:
        if self.allocator.settings.learns and self._prompts:
            population = self.allocator.estimates.population
            population.load_state_dict(Population((1.0, 1.0)).state_dict())  # a state does not hold the first prior
            population.design.finds_templates = False
            describe_prompts(self, self._prompts)
            population.design.finds_templates = True

    def finish(self) -> None:
        self._trends = True
        self.apply(Upgraded(REVISION))
        self.allocator.estimates.rewards.paused = False
        self.allocator.planner.decider = self.allocator.planner

    @property
    def planned_steps(self) -> list[int]:
        """The batches that the replay has planned. The caller may take them out."""
        return self._decisions.planned_steps

    @property
    def rounding_decides(self) -> bool:
        """Whether a plan that the journal lacks has come from learned estimates, in which rounding breaks ties."""
        return self._decisions.planned_anew and self.allocator.settings.learns

    def load_state_dict(self, state: dict[str, Any]) -> None:
        super().load_state_dict(_LATER_KEYS | {"newest_version": max(state.get("steps", ()), default=-1)} | state)
        self._revision, self._trends = state.get("revision", 0), state.get("trends", False)
        self._configure()

    def apply(self, entry: Entry | OldAsked | TrendsBegan) -> None:
        match entry:
            case OldAsked():
                self._decisions.plans = None if entry.plans is None else iter(entry.plans)
                super().apply(Asked(entry.owner, entry.slots, entry.version, entry.issued, entry.choices))
                self._decisions.plans = None
            case TrendsBegan():
                self._trends = True
            case Upgraded():
                if not self._revision:
                    _doubt_best(self.record)
                    prompts = self.allocator.prompts  # those that were quarantined for good get another try
                    prompts.readmission.left = dict.fromkeys(sorted(prompts.quarantined), 1)
                self._revision = entry.revision
            case GroupsBegan() if not self._revision:  # the held-out scores did not start over
                self._set_comparing(entry.comparing)
                self.record.rewards.compared_late = self.record.judged > 0
            case Trained() if self._revision < 7:
                self.unscorable.due.clear()
                super().apply(entry)
            case _:
                super().apply(entry)
        if isinstance(entry, TrendsBegan | Upgraded | RewardCodeRead):
            self._configure()

    def _configure(self) -> None:
        allocator, planner, revision = self.allocator, self.allocator.planner, self._revision
        settings, methods = allocator.settings, self.methods
        allocator.estimates.max_tokens = methods.max_cost if revision >= 1 else methods.max_sampling_cost
        allocator.prompts.readmission.temporary = self.flaky.reserves_places = revision >= 1
        self._decisions.by_coefficients = revision < 2
        sized = revision >= 3 or settings.variance_target
        planner.control_rollouts = settings.control_rollouts if sized else settings.budget.rollouts
        floor = RewardFloor if revision >= 5 else CommonFloor if revision >= 2 else NoFloor
        rule, rewards = _RULES[(revision >= 5) + (revision >= 6)]
        planner.reward_floor = floor(*astuple(planner.reward_floor))
        planner.recent_rewards = rewards(*astuple(planner.recent_rewards))
        if isinstance(planner, AdaptivePlanner):  # the scheduler and the monitor hold this object, too
            planner.__class__ = rule
        if settings.learns:
            population = allocator.estimates.population
            population.trends, population.calibrated = self._trends, revision >= 6

    def _replaying(self, decisions: Sequence[Decided]) -> AbstractContextManager[None]:  # type: ignore[override]
        return nullcontext()

    @property
    def _takes_prior(self) -> bool:
        return self._trends and super()._takes_prior

    def _gives_prior(self, finished: EvalRound) -> bool:
        return super()._gives_prior(finished) if self._revision else finished.step == 0 and self._takes_prior

    @property
    def _evaluates_truncated_last(self) -> bool:
        return self._revision >= 2 and super()._evaluates_truncated_last

    def _tell(self, result: AttemptResult, effects: Effects) -> int | None:
        item = self.item(result.rollout_id)
        if item and item.attempt == result.attempt and isinstance(result.outcome, Scored):
            self.allocator.estimates.rewards.paused = result.outcome.success is None  # then plans used no grades
        return super()._tell(result, effects)


class OldDecider:
    """Asks the rule again, and puts the recorded plans in place of its own."""

    def __init__(self, planner: GroupPlanner) -> None:
        self._planner = planner
        self.plans: Iterator[bytes] | None = None
        self.planned_steps: list[int] = []
        self.planned_anew = False
        """True once a plan was not among the recorded ones."""
        self.by_coefficients = False
        """True if a group has signal as soon as one of its coefficients is not 0."""

    def __getattr__(self, name: str) -> Any:  # noqa: ANN401
        return getattr(self._planner, name)

    def plan_batch(
        self, prompts: Prompts, step: int, version: int, busy: Callable[[int], bool], exclude: frozenset[int]
    ) -> list[PlannedGroup]:
        planned = self._planner.plan_batch(prompts, step, version, busy, exclude)
        self.planned_steps.append(step)
        self.planned_anew |= self.plans is None
        if self.plans is None or (plan := next(self.plans, None)) == msgspec.msgpack.encode(planned):
            return planned
        rows = msgspec.msgpack.decode(plan, type=list[StoredPlan]) if plan else []
        return [planned_group(row, self._planner) for row in rows]

    def draws_again(self, batch: OpenBatch, work: OpenWork) -> bool:
        if not self.by_coefficients:
            return self._planner.draws_again(batch, work)
        scored, limits = work.batch(batch.number) or (), self._planner.capabilities
        signal = sum(any(member.coefficient for member in group.members) for group in scored)
        return batch.draws < limits.max_draws and bool(scored) and signal < limits.min_signal_groups


class CommonFloor(RewardFloor):
    """The same floor for all tasks."""

    def add_mixed(self, groups: Iterable[GroupRewards]) -> None:
        pass


class NoFloor(CommonFloor):
    def add(self, real_rewards: Iterable[Sequence[float]]) -> None:
        pass


def _doubt_best(record: Record) -> None:
    """Choose the best weights again if the learner has trained on during their evaluation, as it did in revision 0.
    Their score may then be that of later weights."""
    found = record.best()
    best = record.accuracy_at(found.best) if found and found.best else None
    if best and any(row.seconds < best.seconds for row in record.steps[best.step :]):
        record.best_after = max(row.step for row in record.evaluations if row.step < len(record.steps))
