"""The plan of a group, and its state: which rollouts have been launched, which have ended, and which count."""

from __future__ import annotations

from enum import Enum, auto
from typing import Any, NamedTuple

import msgspec

from gvm_stream.allocator.adaptive.rule import TargetProgress, TargetRule
from gvm_stream.allocator.policies.stopping_rule import StoppingRule
from gvm_stream.allocator.types import Scored


class PlannedGroup(NamedTuple):
    """A group to sample. With a `rule` or a `target_rule`, `rollouts` is the size of its first round."""

    prompt: int
    rollouts: int
    weight: float
    prior: tuple[float, float]
    shadow: bool
    """True for a control group. This is the name that stored states and `ClosedGroup` have."""
    rule: StoppingRule | None
    between_prompt_variance: float = 0.0
    """The prompt's contribution to the variance between prompts, from `Policy.between_prompts`."""
    sampling_prob: float = 1.0
    """Sampling probability of the prompt relative to a uniform draw, from `Selection.sampling_probs`."""
    target_rule: TargetRule | None = None
    preference: float = 1.0
    """Curriculum weight at full strength. Only the replay of journals up to revision 4 uses it."""


StoredPlan = tuple[int, int, float, tuple[float, float], bool, Any, float, float, TargetRule | None, float]
"""The fields of a `PlannedGroup`. The planner decodes its stopping rule."""


class Missing(msgspec.Struct, frozen=True, tag="missing"):
    """A rollout that ended without a verdict."""


MISSING = Missing()
Entry = Scored | Missing | None
"""Outcome of a launched rollout; None if it has not ended."""


class GroupState(Enum):
    """The state of a group. States follow each other in this order, but any of them may be skipped."""

    PLANNED = auto()
    """None of its rollouts has been launched."""
    SAMPLING = auto()
    COMPLETE = auto()
    """It has ended and may be trained on."""
    CANCELLED = auto()
    """It has ended and is not trained on."""
    COMMITTED = auto()
    """Its batch has been trained on, or the group has left its batch. Its results are not needed any more."""


OVER = (GroupState.COMPLETE, GroupState.CANCELLED, GroupState.COMMITTED)
_SAVED = {
    name: name
    for name in (
        *("assisted", "failed", "failures", "first", "missing", "number", "pilot", "prior", "prompt", "read", "rounds"),
        *("shadow", "step", "stragglers", "successes", "tokens", "tried", "weight"),
    )
} | {"size": "target", "unfinished": "left", "sampling_prob": "chance", "between_prompt_variance": "spread"}
"""Attributes of a group that are saved as they are, each with its key in the stored format."""


class OpenGroup:
    """The rollouts of one prompt in one batch. It changes with every outcome, and `GroupScheduler` owns it."""

    __slots__ = (
        *_SAVED,
        "batch",
        "deadline",
        "entries",
        "min_version",
        "preference",
        "rollout_ids",
        "rule",
        "state",
        "target_rule",
        "_progress",
    )

    def __init__(self, number: int, step: int, plan: PlannedGroup, tried: int = 0) -> None:
        self.number, self.step = number, step
        self.batch = self.deadline = step
        """The batch that it is in, and the last that may take it. `step` is the one that it was launched in."""
        self.min_version = 0
        """Oldest policy version that may sample it, if its deadline asks for a newer one than its batch."""
        self.prompt, self.first, self.weight, self.prior, self.shadow = plan[:5]
        self.rule = plan.rule
        self.between_prompt_variance, self.sampling_prob = plan.between_prompt_variance, plan.sampling_prob
        self.target_rule, self.preference = plan.target_rule, plan.preference
        self.size = self.first
        """Number of rollouts to launch, as far as it is decided."""
        self.unfinished = self.size
        """Number of rollouts in `size` that have not ended."""
        self.rollout_ids: list[int] = []
        """Rollout ids of the launched rollouts, in launch order."""
        self.entries: list[Entry] = []
        self.tokens = 0
        """Tokens of all rollouts that ended, whatever the outcome, including those of groups that this one replaced."""
        self.failed = 0
        """Number of rollouts that failed or expired in their last attempt."""
        self.pilot = 0
        """Number of rollouts at the beginning that were a pilot and do not count."""
        self.tried = tried
        """Number of dropped groups that this one replaces."""
        self.assisted = False
        """True if its rollouts were given a part of the answer, so that they say nothing about the pass rate."""
        self.read = self.rounds = self.successes = self.failures = self.missing = 0
        """Counts for a stopping rule: entries and complete rounds read, and their successes, failures and missing
        verdicts."""
        self.state = GroupState.PLANNED
        self._progress: TargetProgress | None = None
        self.stragglers = 0
        """Number of rollouts that were still running when the group ended."""

    @property
    def over(self) -> bool:
        return self.state in OVER

    def plan(self) -> PlannedGroup:
        """Return the plan that the group began with."""
        return PlannedGroup(
            prompt=self.prompt,
            rollouts=self.first,
            weight=self.weight,
            prior=self.prior,
            shadow=self.shadow,
            rule=self.rule,
            between_prompt_variance=self.between_prompt_variance,
            sampling_prob=self.sampling_prob,
            target_rule=self.target_rule,
            preference=self.preference,
        )

    def progress(self) -> TargetProgress | None:
        """Return how far the group has come towards its share of the variance target. Return None if it has no share,
        or more rollouts than the rule takes, because another version of the rule has launched them."""
        if self.target_rule and not self._progress:
            progress = self.target_rule.read(known := self.known(drained=True))
            self._progress = progress if len(progress.weights) == len(known) else None
        return self._progress

    def move_to(self, batch: int) -> None:
        self.batch = batch
        if not self.rollout_ids:
            self.step = self.deadline = batch

    def launch(self, rollout_id: int, *more: int) -> None:
        self.state = GroupState.SAMPLING
        self.rollout_ids += rollout_id, *more
        self.entries += [None] * (1 + len(more))

    def record(self, index: int, outcome: Scored | None) -> None:
        """Record the end of rollout `index`; `outcome` is None if there is no verdict."""
        self.entries[index] = MISSING if outcome is None else outcome
        self.unfinished, self._progress = self.unfinished - 1, None

    def extend(self, rollouts: int) -> None:
        self.size += rollouts
        self.unfinished += rollouts

    def counted(self) -> list[tuple[int, int, Scored]]:
        """Return (index, rollout id, outcome) of the scored rollouts that count, in launch order."""
        if self.state is GroupState.CANCELLED:
            return []
        end = len(self.entries) if self.rule is None else self.read
        return [
            (i, self.rollout_ids[i], entry)
            for i in range(self.pilot, end)
            if isinstance(entry := self.entries[i], Scored)
        ]

    def counted_outcomes(self) -> list[Scored]:
        """Return only the outcomes of `counted`, which is faster."""
        entries = self.entries[self.pilot : None if self.rule is None else self.read]
        return [] if self.state is GroupState.CANCELLED else [entry for entry in entries if isinstance(entry, Scored)]

    def unused(self) -> tuple[int, ...]:
        """Return the ids of scored rollouts that do not count: the pilot, unread ones, and all if it is cancelled."""
        if not (self.pilot or self.rule or self.state is GroupState.CANCELLED):
            return ()
        used = {rollout_id for _, rollout_id, _ in self.counted()}
        return tuple(
            rollout_id
            for rollout_id, entry in zip(self.rollout_ids, self.entries, strict=True)
            if isinstance(entry, Scored) and rollout_id not in used
        )

    def tokens_of(self, rollout_ids: tuple[int, ...]) -> int:
        ids = set(rollout_ids)
        return sum(
            entry.tokens
            for rollout_id, entry in zip(self.rollout_ids, self.entries, strict=True)
            if rollout_id in ids and isinstance(entry, Scored)
        )

    def known(self, *, drained: bool) -> list[Scored]:
        """Return the outcomes that the estimates may learn from: those launched before the first rollout that has not
        ended and, with a rule, only those that were read unless the group was `drained`. Which of the others have ended
        depends on their length, so they would bias the estimates."""
        entries = self.entries if drained or self.rule is None else self.entries[: self.read]
        end = entries.index(None) if self.unfinished and None in entries else len(entries)
        return [entry for entry in entries[:end] if isinstance(entry, Scored)]

    @property
    def ended(self) -> int:
        return sum(entry is not None for entry in self.entries)

    def running(self) -> list[int]:
        """Return the ids of the rollouts that have been launched and have not ended."""
        if not self.unfinished:
            return []
        return [rollout_id for rollout_id, entry in zip(self.rollout_ids, self.entries, strict=True) if entry is None]

    def state_dict(self) -> dict[str, Any]:
        state = {key: getattr(self, name) for name, key in _SAVED.items()}
        state |= {"closed": self.over, "dropped": self.state is GroupState.CANCELLED}
        state["settled"] = self.state is GroupState.COMMITTED
        state["rule"] = msgspec.to_builtins(self.rule)
        state["entries"] = msgspec.to_builtins(self.entries)
        state["works"] = list(self.rollout_ids)
        if (place := [self.batch, self.deadline, self.min_version]) != [self.step, self.step, 0]:
            state["carry_over"] = place
        if self.preference != 1:
            state["preference"] = self.preference
        return state | ({"target_rule": msgspec.to_builtins(self.target_rule)} if self.target_rule else {})

    @classmethod
    def from_state(cls, state: dict[str, Any], rule: StoppingRule | None) -> OpenGroup:
        """Return a saved group. `rule` is its stopping rule, as the planner has decoded it."""
        group = cls.__new__(cls)
        state = {"spread": 0.0, "chance": 1.0, "assisted": False, **state}  # a saved state may lack them
        if not state["closed"]:
            group.state = GroupState.SAMPLING if state["works"] else GroupState.PLANNED
        elif state["settled"]:
            group.state = GroupState.COMMITTED
        else:
            group.state = GroupState.CANCELLED if state["dropped"] else GroupState.COMPLETE
        for name, key in _SAVED.items():
            setattr(group, name, state[key])
        group.rollout_ids, group.prior = list(state["works"]), tuple(state["prior"])
        group.batch, group.deadline, group.min_version = state.get("carry_over", (group.step, group.step, 0))
        group.rule = rule
        group.target_rule = msgspec.convert(state.get("target_rule"), TargetRule | None)
        group.preference = state.get("preference", 1.0)
        group.entries, group._progress = msgspec.convert(state["entries"], list[Entry]), None
        return group


class OpenBatch(msgspec.Struct):
    """A batch that is not committed."""

    number: int
    min_version: int
    """Oldest policy version that may sample the batch."""
    groups: list[int] = msgspec.field(default_factory=list, name="visits")
    open: int = 0
    """Number of groups that have not ended."""
    piloting: int = 0
    """Number of groups of a two-stage policy whose pilot has not ended."""
    variance_target: float | None = None
    draws: int = 1
    """Number of times that the batch has drawn prompts."""
    relative_target: float | None = None
    """Variance target of the batch, in the unit of `Settings.variance_target`. A resumed run may have another."""
