"""`OnlineAllocator` decides which prompt gets the next rollout, and when a group is complete.

It is synchronous and uses no sockets, no clock and no global randomness. Time is counted in *training batches* (steps)
and *policy versions*, both given by the caller:

    items = allocator.ask(slots, version)          # work for a sampler that has policy `version`
    told = allocator.tell(item.rollout_id, item.attempt, outcome)
    groups = allocator.batch(step)                 # None until every group of that batch has ended
    allocator.commit(step, version, dispositions)  # the learner has finished the batch; its policy is `version`

Batch b may be sampled once b - max_lag batches are committed, and only by the policy versions from that moment on. So
no token is more than max_lag batches off-policy when it is trained on, and nothing is dropped as stale. A batch is a
fixed set of prompts, and waits for a slow (long, hard) group. With `carry_over`, that group may join a later batch.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from functools import lru_cache
from heapq import heappop, heappush
from typing import Any

import msgspec
import numpy as np

from gvm_stream.allocator.account import TokenAccount
from gvm_stream.allocator.adaptive.planner import AdaptivePlanner
from gvm_stream.allocator.adaptive.rule import Adaptive
from gvm_stream.allocator.arrays import Ints
from gvm_stream.allocator.costs import Costs, check_costs, check_prompt_tokens
from gvm_stream.allocator.estimates.features import Features
from gvm_stream.allocator.estimates.table import Estimates
from gvm_stream.allocator.ledger import Ledger, Reception, has_attempts_left
from gvm_stream.allocator.monitoring.by_acceptance import ByAcceptance
from gvm_stream.allocator.monitoring.calibration import Calibration
from gvm_stream.allocator.monitoring.census import Census
from gvm_stream.allocator.monitoring.explain import Explanation
from gvm_stream.allocator.monitoring.gain import Gain
from gvm_stream.allocator.monitoring.monitor import Monitor
from gvm_stream.allocator.open_group import OpenGroup
from gvm_stream.allocator.outcome_check import (
    check_some_prompts,
    grad_sq_norm_problem,
    outcome_problem,
    plain_outcome,
    plain_scalar,
)
from gvm_stream.allocator.planner import GroupPlanner
from gvm_stream.allocator.policies import Policy
from gvm_stream.allocator.prompts import Prompts
from gvm_stream.allocator.published.planner import PolicyPlanner
from gvm_stream.allocator.scheduler import UNMADE, GroupScheduler
from gvm_stream.allocator.selection.quarantine import GENERAL_FAULT
from gvm_stream.allocator.settings import Settings, for_policy
from gvm_stream.allocator.types import ClosedGroup, Disposition, Expired, Outcome, PromptId, Scored, WorkItem
from gvm_stream.common.reward_signal import RewardScale

STATE_FORMAT = 4


class TellResult(msgspec.Struct, frozen=True):
    """The result of `tell`: whether the outcome counted, and the groups that it closed."""

    reception: Reception
    kept: bool = False
    """True if the rollout may be trained on and is kept until its group ends; otherwise it is not needed any more."""
    closed: tuple[ClosedGroup, ...] = ()
    """Groups that this outcome has closed."""

    @property
    def cancel(self) -> tuple[tuple[int, int], ...]:
        """(rollout id, attempt) of the running rollouts that are not needed any more."""
        return tuple(entry for group in self.closed for entry in group.cancel)


_KEPT = TellResult(Reception.ACCEPTED, kept=True)


class OnlineAllocator:
    """Plans batches of groups, issues their rollouts, and learns from the outcomes.

    Example:

    ```python
    from gvm_stream.allocator import Disposition, OnlineAllocator, Scored, Settings

    allocator = OnlineAllocator(Settings(prompts_per_step=2, max_lag=0), seed=0)
    allocator.add(["a", "b", "c", "d"])
    for step in range(3):
        while (groups := allocator.batch(step)) is None:
            for item in allocator.ask(slots=8, version=step):
                reward = float(item.index % 2)  # sample a response to item.prompt, and score it
                outcome = Scored(reward=reward, tokens=20, seconds=0.1, oldest_version=step)
                allocator.tell(item.rollout_id, item.attempt, outcome)
        # Train here. A rollout's loss is -group.weight * member.coefficient * log pi(response).
        trained = [member.rollout_id for group in groups for member in group.members]
        allocator.commit(step, step + 1, {Disposition.TRAINED: trained})
    ```

    Use it where outcomes arrive one by one. `BatchAllocator` and `FixedGroups` take whole batches as arrays.
    In an async program, `stream_batches` makes these calls for you.

    Args:
        settings: The allocation policy, the budget and the limits.
        seed: Seed of all random choices.
        policy: An allocation policy to use instead of the one that the settings name.
        costs: Costs in seconds, as for `set_costs`.
    """

    def __init__(
        self, settings: Settings, *, seed: int, policy: Policy | None = None, costs: Costs | None = None
    ) -> None:
        self.settings = settings = for_policy(settings, policy)
        self.estimates = settings.make_estimates()
        self.prompts = Prompts(seed, self.estimates.grow, self.estimates.reset, settings.make_retirement())
        self.planner = make_planner(settings, self.estimates, seed, policy)
        self.ledger = Ledger()
        self.account = TokenAccount()
        self.monitor = Monitor(self.planner, self.prompts)
        self.committed_steps = 0
        self._scheduler = GroupScheduler(self.planner, self.prompts, self.ledger, self.account, self.monitor)
        self._versions = deque([0], maxlen=settings.max_lag + 1)
        """Policy versions after each of the newest committed batches."""
        self._retry: list[tuple[int, int, WorkItem]] = []
        """Heap of (step, rollout id, last attempt) of the rollouts to attempt again, the oldest step first."""
        self._ended = False
        self.set_costs(costs)

    # --- prompts ---

    def add(
        self,
        prompts: Iterable[PromptId],
        group_costs: Iterable[float] | None = None,
        *,
        frequency: float = 1.0,
        stratum: str = "",
    ) -> None:
        """Add prompts, which take part from the next epoch on.

        Args:
            prompts: Ids of the new prompts.
            group_costs: What a group of each prompt costs before its first rollout, in generated tokens, for policies
                that choose how many prompts share a step.
            frequency: Prompts with 2 are sampled twice as often as those with 1.
            stratum: Name of a set of prompts that keeps its share of the groups: `elimination` moves groups only
                between prompts of the same frequency and stratum.

        Raises:
            ValueError: If a prompt exists already or is not a string, if the frequency is not above 0 or is given to a
                policy that chooses the prompts itself, or unless each prompt has a finite cost of at least 0. No prompt
                has been added then.
        """
        self.planner.check_frequency(frequency)
        if group_costs is None:
            self.prompts.add(prompts, frequency, stratum)
            return
        prompts, costs = list(prompts), np.array(list(group_costs), np.float64)
        if costs.shape != (len(prompts),) or not np.all(np.isfinite(costs) & (costs >= 0)):
            raise ValueError(f"group_costs must be {len(prompts)} finite numbers of at least 0, one for each prompt")
        first = len(self.prompts.ids)
        self.prompts.add(prompts, frequency, stratum)
        self.estimates.set_group_costs(first, costs)

    def describe(self, prompts: Sequence[PromptId], features: Features) -> None:
        """Set the features of prompts, so that each gets its prior from similar prompts.

        Args:
            prompts: Ids of prompts that were added.
            features: Their features, in the same order.

        Raises:
            ValueError: For an unknown prompt, for bad features, or unless the estimates are learned. Nothing has
                changed then.
        """
        population = self.estimates.population
        positions = self._positions(prompts, "features")
        self.planner.describe(positions, population.encode(features, len(positions)))

    def expect(self, successes: float, failures: float, prompts: Sequence[PromptId] | None = None) -> None:
        """Take the outcomes of an evaluation before training as the first prior.

        Call it after `describe`. Calls add up, and other prompts follow until they get outcomes of their own.

        Args:
            successes: Number of correct responses in the evaluation.
            failures: Number of wrong responses.
            prompts: Ids of the prompts that the evaluation stands for; None for all.

        Raises:
            ValueError: For bad counts, no prompt or an unknown one, or unless the estimates are learned.
        """
        check_some_prompts(prompts)
        positions = np.arange(len(self.prompts.ids)) if prompts is None else self._positions(prompts, "outcomes")
        self.planner.expect(positions, successes, failures)

    def set_prompt_tokens(self, prompts: Sequence[PromptId], tokens: Iterable[int]) -> None:
        """Set the prompt lengths that `Costs` apply to.

        Args:
            prompts: Ids of prompts that were added.
            tokens: For each prompt, the number of its tokens that other prompts do not share.

        Raises:
            ValueError: For an unknown prompt, or unless each prompt has an integer of at least 0.
        """
        counts = check_prompt_tokens(tokens, len(prompts))
        self.estimates.set_prompt_tokens(self._positions(prompts, "tokens"), counts)

    def set_costs(self, costs: Costs | None, *, allocate: bool = True) -> None:
        """Set the costs in seconds, by which `time_gain` is measured from now on.

        With a cost of trained tokens, `adaptive` subsamples: some small coefficients become 0, and the others larger.

        Args:
            costs: The costs, or None to count tokens.
            allocate: Whether `adaptive` and `elimination` also allocate by them instead of by tokens.

        Raises:
            ValueError: For anything but `Costs` or None.
        """
        self.monitor.costs, self.planner.costs = check_costs(costs), costs if allocate else None

    def draw_from(self, source: Iterable[PromptId], window: int) -> None:
        """Take prompts from a stream as steps need them.

        Each prompt is sampled once, in the order of the source. When the source ends, epochs over the prompts held
        follow. A policy that selects its prompts chooses among those held. After `load_state_dict`, give the same
        source again: the prompts that had been taken from it are skipped.

        Args:
            source: Ids of prompts. It may be endless.
            window: Number of the newest prompts that are held. More are held if more have open groups.

        Raises:
            ValueError: For a window below 1.
        """
        self.prompts.draw_from(source, window)

    def start(self, version: int) -> None:
        """Set the policy version that sampling starts from.

        Args:
            version: Version of the first weights. Without this call it is 0.
        """
        self._versions[-1] = self._scheduler.version = version

    def quarantine(self, prompt: PromptId, *, temporary: bool = False) -> None:
        """Stop sampling a prompt. Rollouts that are running continue.

        Args:
            prompt: Id of the prompt.
            temporary: Whether it gets another try later, as after a failed group.

        Raises:
            KeyError: For an unknown prompt.
        """
        position = self.prompts.position[prompt]
        self.prompts.readmission.begin(self.prompts, position)
        if not temporary:
            self.prompts.readmission.forget(position)

    # --- ask / tell / close ---

    def ask(self, slots: int, version: int) -> list[WorkItem]:
        """Return the next rollouts to generate.

        Errors that the allocation policy or the source of prompts raise while a batch is planned are passed on.

        Args:
            slots: Number of rollouts that the sampler has room for.
            version: Policy version of the sampler.

        Returns:
            Up to `slots` work items. There are fewer if `max_lag` or the end of the run allows no more.

        Raises:
            ValueError: For a negative number of slots.
        """
        if slots < 0:
            raise ValueError(f"{slots} slots were asked for, expected 0 or more")
        items: list[WorkItem] = []
        while len(items) < slots and not self._ended:
            if self._retry and self._retry[0][-1].min_version <= version:
                *_, item = heappop(self._retry)
                if self._scheduler.is_open(item.group):
                    items.append(self.ledger.reissue(item))
            elif group := self._scheduler.next_to_launch():
                if self._scheduler.min_version(group) > version:
                    break
                if self.settings.carry_over and not group.rollout_ids:
                    self._set_deadline(group, version)
                min_version = self._scheduler.min_version(group)
                # The rollouts of a prompt are issued together, so that samplers can share the work on the prompt.
                prompt = self.prompts.ids[group.prompt]
                kind = "shadow-uniform" if group.shadow else self.settings.policy
                indices = range(len(group.rollout_ids), min(len(group.rollout_ids) + slots - len(items), group.size))
                reasons = _reasons(kind, group.size)
                issued = self.ledger.issue_all(group.number, prompt, indices, group.step, min_version, reasons)
                group.launch(*[item.rollout_id for item in issued])
                items += issued
            elif not self._plan_next():
                break
        return items

    def rest_of_group(self, item: WorkItem) -> list[WorkItem]:
        """Issue the rest of a group. Rewards that compare the rollouts of a group need all of them in one place.

        Args:
            item: The last work item that `ask` has returned.

        Returns:
            The work items that complete its group.
        """
        if item.attempt:
            items = []
            while self._retry and self._retry[0][-1].group == item.group:
                items.append(self.ledger.reissue(heappop(self._retry)[-1]))
            return items
        group = self._scheduler.groups[item.group]
        return self.ask(group.size - len(group.rollout_ids), item.min_version)

    def can_issue(self, version: int) -> bool:
        """Return whether it is worth calling `ask`.

        Args:
            version: Policy version of the sampler.

        Returns:
            False if `ask` would find nothing and change nothing.
        """
        if self._ended:
            return False
        if self._retry and self._retry[0][-1].min_version <= version:
            return True
        if group := self._scheduler.next_to_launch():
            return self._scheduler.min_version(group) <= version
        return self._next_step() is not None

    def assist(self, group: int) -> None:
        """Note that the rollouts of a group are given a part of the answer, so that its successes and failures do not
        count in the estimate of the prompt.

        Args:
            group: `WorkItem.group` of an open group.

        Raises:
            KeyError: For a group that is not known (any more).
        """
        self._scheduler.groups[group].assisted = True

    def tell(self, rollout_id: int, attempt: int, outcome: Outcome) -> TellResult:
        """Take the outcome of an attempt.

        Outcomes may come in any order, twice, or late. Those that do not count are recorded in the ledger and otherwise
        ignored. Every attempt needs one, or its batch never ends: report `Expired` after a deadline of your own.

        Args:
            rollout_id: `rollout_id` of the work item.
            attempt: `attempt` of the work item.
            outcome: `Scored`, or else `Unscorable`, `Cancelled`, `Failed` or `Expired`. Its numbers may be scalars of
                numpy or torch, and the reward a bool.

        Returns:
            Whether the outcome counted, the groups that it closed, and the rollouts to cancel.

        Raises:
            ValueError: For a reward that is not finite or outside the declared range, a negative number of tokens or
                seconds, a squared norm that is not a finite number of at least 0, versions out of order, or anything
                that is not an outcome. Nothing has changed then.
        """
        if outcome_problem(outcome, self.settings.reward_range):
            outcome = plain_outcome(outcome)
            if problem := outcome_problem(outcome, self.settings.reward_range):
                raise ValueError(f"rollout {rollout_id}: {problem}")
        return self.take(rollout_id, attempt, outcome)

    def take(self, rollout_id: int, attempt: int, outcome: Outcome) -> TellResult:
        """Do the same as `tell`, without validation.

        Args:
            rollout_id: `rollout_id` of the work item.
            attempt: `attempt` of the work item.
            outcome: An outcome that has passed `outcome_check.outcome_problem`.

        Returns:
            The same as `tell`.
        """
        receipt = self.ledger.finish(rollout_id, attempt, outcome)
        reception, item = receipt.reception, receipt.item
        if item is None:
            self.account.extend(Disposition.FAILED, receipt.tokens)
            return TellResult(reception)
        if isinstance(outcome, Scored):
            if (threshold := self.settings.success_threshold) is not None and outcome.success is None:
                outcome = msgspec.structs.replace(outcome, success=bool(outcome.reward >= threshold))
        elif isinstance(outcome, UNMADE) and self._may_retry(item, outcome):
            self._scheduler.attempt_failed(item, outcome)
            heappush(self._retry, (item.step, item.rollout_id, item))
            return TellResult(reception)
        kept, closed = self._scheduler.record(item, outcome)
        return _KEPT if kept and not closed else TellResult(reception, kept, closed)

    def _may_retry(self, item: WorkItem, outcome: Outcome) -> bool:
        return has_attempts_left(item, outcome, self.settings.max_attempts) and self._scheduler.is_open(item.group)

    def observe_grad_sq_norm(self, rollout_id: int, grad_sq_norm: float) -> bool:
        """Take a squared gradient norm that was measured after the rollout's verdict.

        Args:
            rollout_id: A scored rollout whose batch is not committed yet.
            grad_sq_norm: ||grad log pi(response)||^2, or a proxy, in any unit.

        Returns:
            False if the rollout is not known (any more), or if its squared norm was known already.

        Raises:
            ValueError: For a squared norm that is not a finite number of at least 0.
        """
        grad_sq_norm = plain_scalar(grad_sq_norm)
        if problem := grad_sq_norm_problem(grad_sq_norm):
            raise ValueError(f"rollout {rollout_id}: {problem}")
        return self._scheduler.observe_grad_sq_norm(rollout_id, grad_sq_norm)

    def drop(self, group: int, reason: str) -> TellResult:
        """End a group without training on it, for example because it is too late. The estimates still learn from its
        finished rollouts.

        Args:
            group: `WorkItem.group` of an open group.
            reason: Why it is dropped, for people to read.

        Returns:
            The groups that this closed, and the rollouts to cancel.

        Raises:
            KeyError: For a group that is not open.
        """
        return TellResult(Reception.ACCEPTED, False, self._scheduler.drop(group, reason))

    def close(self) -> list[WorkItem]:
        """Stop issuing work. Return the items that are still running, which the caller should cancel."""
        self._ended = True
        return self.ledger.running()

    # --- batches ---

    def batch(self, step: int) -> tuple[ClosedGroup, ...] | None:
        """Return a batch to train on, once all its groups have ended.

        Args:
            step: Number of the batch, from 0.

        Returns:
            The closed groups in the order of the plan, or None while the batch is not complete. Groups without a single
            scored rollout are left out. With `carry_over`, only the next batch to commit can be complete.
        """
        if self.settings.carry_over and step != self.committed_steps:
            return None
        groups = self._scheduler.batch(step)
        return groups and self.planner.for_training(groups)

    def reward_scale(self, step: int) -> RewardScale:
        """Return the typical gap between successes and failures, and the tolerance up to which rewards are equal.

        Args:
            step: Number of a complete batch. It counts together with the recent committed ones.
        """
        return self.planner.reward_scale(self.batch(step) or ())

    def prompts_in(self, step: int) -> int:
        """Return the number of prompts in a batch.

        Args:
            step: Number of the batch, from 0.

        Raises:
            KeyError: Unless the batch is planned and not committed.
        """
        return len(self._scheduler.batches[step].groups)

    def steps_of(self, item: WorkItem) -> range:
        """Return the batches from the one that a rollout's group is in now to the last that it may be carried over to.

        Args:
            item: A work item that is running. Without `carry_over`, the result has only its `step`.
        """
        group = self._scheduler.groups[item.group]
        return range(group.batch, group.deadline + 1)

    @property
    def oldest_step(self) -> int:
        """Lowest `WorkItem.step` that may still be trained on. Without `carry_over`, it is that of the next batch."""
        groups, step = self._scheduler.groups.values(), self.committed_steps
        return min([step, *(group.step for group in groups if group.batch >= step)])

    def commit(self, step: int, version: int, dispositions: Mapping[Disposition, Iterable[int]]) -> None:
        """Record that the learner has finished a batch, so that another one may be sampled.

        Args:
            step: Number of the batch. Batches are committed in order.
            version: Policy version of the learner after the batch.
            dispositions: Rollout ids by what became of them. Every rollout of the batch is named once.

        Raises:
            ValueError: If the batch is not the next one or not complete, the version goes backwards, a disposition is
                unknown or `PENDING`, or the dispositions do not match the batch. Nothing has changed then.
        """
        groups, version = self.batch(step), plain_scalar(version)
        if step != self.committed_steps or groups is None:
            raise ValueError(f"batch {step} cannot be committed: the next complete one would be {self.committed_steps}")
        if version < self._versions[-1]:
            raise ValueError(f"policy version {version} is older than {self._versions[-1]}")
        if Disposition.PENDING in dispositions:
            raise ValueError("pending is not the disposition of a committed rollout")
        tokens = {member.rollout_id: member.tokens for group in groups for member in group.members}
        named = {Disposition(name): listed for name, ids in dispositions.items() if (listed := list(ids))}
        count, rollout_ids = sum(map(len, named.values())), set[int]().union(*named.values())
        if count != len(tokens) or rollout_ids != tokens.keys():
            raise ValueError(
                f"the dispositions of batch {step} name {count} rollouts, the batch has {len(tokens)}; "
                f"{len(tokens.keys() ^ rollout_ids)} are not in both"
            )
        self._scheduler.commit(step, version, named, tokens)
        self.committed_steps += 1
        self._versions.append(version)

    # --- monitoring ---

    def evidence(self, prompt: PromptId) -> tuple[int, int]:
        """Count the outcomes of a prompt's groups, without those that were assisted.

        Args:
            prompt: Id of the prompt.

        Returns:
            The numbers of (successes, failures). They start over when the prompt is retired or its pass rate
            changes at once.

        Raises:
            KeyError: For an unknown prompt.
        """
        return self.estimates.evidence(self.prompts.position[prompt])

    def explain(self, prompt: PromptId) -> Explanation:
        """Return a prompt's estimates and the inputs of its group size.

        Args:
            prompt: Id of the prompt.

        Raises:
            KeyError: For an unknown prompt.
        """
        return self.monitor.explain(prompt, self._scheduler.groups.values(), self._scheduler.version)

    def census(self) -> Census:
        """Return how many prompts are active, solved and hopeless, and the tokens of those that were skipped."""
        return self.monitor.census(self._versions[-1])

    @property
    def calibration(self) -> Calibration:
        return self.monitor.calibration

    @property
    def quarantined(self) -> list[PromptId]:
        """Prompts that are not sampled: by `quarantine`, or because all rollouts of a group failed. The latter get
        another try after 50 batches, then after 100, and so on."""
        return [self.prompts.ids[i] for i in sorted(self.prompts.quarantined)]

    @property
    def retired(self) -> list[PromptId]:
        """Prompts that were shown to be dead or solved. They are not sampled for `readmit_versions` policy versions."""
        return [self.prompts.ids[i] for i in self.prompts.retired]

    @property
    def exhausted(self) -> bool:
        """True if every prompt is quarantined and no more come, so that there is nothing left to plan."""
        return self.prompts.exhausted

    @property
    def engine_failing(self) -> bool:
        """True if all rollouts of 8 prompts, or of all that were left, have failed since the last scored rollout."""
        failed = len(self.prompts.readmission.streak)
        return failed >= GENERAL_FAULT or (failed > 0 and self.exhausted)

    @property
    def version(self) -> int:
        """Policy version after the newest committed batch."""
        return self._versions[-1]

    @property
    def gain(self) -> Gain:
        """Token efficiency relative to uniform allocation so far, measured by the control groups."""
        return self.monitor.gain()

    @property
    def time_gain(self) -> Gain:
        """The same as `gain` in seconds instead of tokens. It has no value without `Costs`."""
        return self.monitor.time_gain()

    @property
    def by_acceptance(self) -> ByAcceptance:
        """Rollouts, tokens and successes of groups, binned by predicted pass rate."""
        return self.monitor.by_acceptance

    @property
    def price(self) -> float:
        """Decrease of variance per token of the last rollout granted in the newest batch; NaN if there is no price."""
        return self.planner.price

    @property
    def variance(self) -> float:
        """Variance of the mean gradient of the newest committed batch, in the unit of the squared norms. It is computed
        from the squared norms and coefficients of the rollouts. NaN before the first committed batch, and after
        `load_state_dict` until the next one."""
        return self.monitor.variance

    @property
    def variance_target(self) -> float | None:
        """Planned value of `variance`, in the unit of the squared norms; None unless there is a target, or the policy
        draws its prompts. `Settings.variance_target` is a ratio instead: compare that with `relative_variance`."""
        return self.monitor.variance_target

    @property
    def relative_variance(self) -> float | None:
        """Sampling variance of the last few hundred groups in the unit of `Settings.variance_target`: over that of
        equal groups of `budget.rollouts`. None without a target, and until a committed group has unequal rewards."""
        return self.monitor.variance_meter.relative

    # --- state ---

    def state_dict(self) -> dict[str, Any]:
        """Return the state as plain data (dicts, lists, text, numbers and bytes: for msgpack or pickle, not JSON). An
        allocator that loads it continues exactly as this one would."""
        return {
            "format": STATE_FORMAT,
            "roster": self.prompts.state_dict(),
            "estimates": self.estimates.state_dict(),
            "planner": self.planner.state_dict(),
            "ledger": self.ledger.state_dict(),
            "account": self.account.state_dict(),
            "visits": self._scheduler.state_dict() | self.monitor.state_dict(),
            "settled_steps": self.committed_steps,
            "versions": list(self._versions),
            "retry": msgspec.to_builtins(self._retry),
            "ended": self._ended,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continue from a saved state. Prompts need not be added again; if they were, they must be the saved ones.

        Args:
            state: The `state_dict()` of an allocator with the same settings and seed.

        Raises:
            ValueError: If the state does not fit.
        """
        if (found := state.get("format")) != STATE_FORMAT:
            raise ValueError(f"allocator state of format {found}, expected {STATE_FORMAT}")
        self.prompts.load_state_dict(state["roster"])
        self.estimates.load_state_dict(state["estimates"])
        self.planner.load_state_dict(state["planner"])
        self.ledger.load_state_dict(state["ledger"])
        self.account.load_state_dict(state["account"])
        self._scheduler.load_state_dict(state["visits"])
        self.monitor.load_state_dict(state["visits"])
        self.committed_steps = state["settled_steps"]
        self._versions = deque(state["versions"], maxlen=self.settings.max_lag + 1)
        self._retry = msgspec.convert(state["retry"], list[tuple[int, int, WorkItem]])
        self._ended = state["ended"]

    def redo_uncommitted(self) -> None:
        """Make all rollouts of the uncommitted batches again. Call this after `load_state_dict` if running and scored
        rollouts were lost. The batches keep their prompts and plans."""
        for item in self.ledger.running():
            self.ledger.finish(item.rollout_id, item.attempt, Expired(reason="lost with the process that ran it"))
            self.account.add(Disposition.FAILED, 0)
        self.account.close()
        self._retry.clear()
        self._scheduler.redo()
        self._ended = False

    def forget_rewards(self, fresh: OnlineAllocator) -> None:
        """Start afresh after a change of the reward: discard the uncommitted batches and all estimates, and readmit
        the prompts that are retired or temporarily quarantined. Counts of batches and tokens go on.

        Args:
            fresh: An allocator with the same settings, prompts and features that has seen no outcome.
        """
        self._scheduler.forget_rewards()
        self.redo_uncommitted()
        self.estimates.load_state_dict(fresh.estimates.state_dict())
        self.planner.load_state_dict(fresh.planner.state_dict())
        self.monitor.load_state_dict(fresh.monitor.state_dict())
        self.prompts.retired.clear()
        self.prompts.readmission.readmit(self.prompts, [*self.prompts.quarantined])

    # --- internals ---

    def _positions(self, prompts: Sequence[PromptId], given: str) -> Ints:
        if unknown := [prompt for prompt in prompts if prompt not in self.prompts.position]:
            raise ValueError(f"prompt {unknown[0]!r} has {given}, but was not added")
        return np.array([self.prompts.position[prompt] for prompt in prompts], np.int64)

    def _next_step(self) -> int | None:
        """Return the number of the batch to plan next, or None if no further batch may be planned."""
        settings, step = self.settings, self.committed_steps + len(self._scheduler.batches)
        if step > self.committed_steps + settings.max_lag or (settings.steps is not None and step >= settings.steps):
            return None
        if settings.carry_over and (end := self.planner.steps) and step >= max(end, self.committed_steps + 1):
            return None  # groups that are carried past the expected end would never be trained on
        return step

    def _plan_next(self) -> bool:
        """Plan the next batch if one may be planned. Return whether it was."""
        if (step := self._next_step()) is None:
            return False
        decider, busy = self.planner.decider, self._scheduler.is_busy
        if not (planned := decider.plan_batch(self.prompts, step, self.version, busy, frozenset())):
            return False
        self._scheduler.open_batch(step, self._min_version(step), planned)
        return True

    def _min_version(self, step: int) -> int:
        """Return the oldest policy that may sample for a batch: that after step - max_lag batches, or the first one."""
        behind = min(self.committed_steps - (step - self.settings.max_lag), len(self._versions) - 1)
        return self._versions[-1 - behind]

    def _set_deadline(self, group: OpenGroup, version: int) -> None:
        """Give a group that policy `version` begins the last batch that may train on its rollouts."""
        group.min_version = self._scheduler.min_version(group)
        for step in range(group.batch + 1, self.committed_steps + self.settings.max_lag + 1):
            if (needed := self._min_version(step)) <= version:
                group.deadline, group.min_version = step, needed


def make_planner(settings: Settings, estimates: Estimates, seed: int, policy: Policy | None = None) -> GroupPlanner:
    adaptive = isinstance(policy or settings.make_policy(), Adaptive)
    return (AdaptivePlanner if adaptive else PolicyPlanner)(settings, estimates, seed, policy)


@lru_cache(maxsize=256)
def _reasons(kind: str, rollouts: int) -> dict[int, str]:
    return {index: f"{kind}: {index + 1} of {rollouts}" for index in range(rollouts)}
