"""Allocation for trainers that need groups of equal size.

A trainer that samples B groups of exactly n rollouts in every step can still distribute them unequally: a prompt that
is to have k n rollouts is put into the step k times. The numbers are planned from earlier groups, as elsewhere, and
rounded to multiples of n with the same sum.

A mean over groups would count that prompt k times. Each of its groups therefore has the weight 1/k, so the number of
groups never re-weights a prompt: all groups of a prompt have the same mean gradient, and k is fixed before the first
rollout.

The adaptive rule also chooses how many prompts share a step, so only their rollouts add up to the same number.
"""

from __future__ import annotations

import math
import warnings
from collections import Counter, deque
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import msgspec
import numpy as np
from numpy.typing import ArrayLike

from gvm_stream.allocator.adaptive.planner import AdaptivePlanner
from gvm_stream.allocator.arrays import Floats, Ints
from gvm_stream.allocator.budget import AnyBudget, Rollouts
from gvm_stream.allocator.costs import Costs
from gvm_stream.allocator.estimates.features import Features
from gvm_stream.allocator.monitoring.logged import logged_metrics
from gvm_stream.allocator.monitoring.reward_watch import RewardWatch
from gvm_stream.allocator.online import OnlineAllocator
from gvm_stream.allocator.outcome_check import check_arrays, outcomes_of_arrays
from gvm_stream.allocator.policies import Policy, PromptStats
from gvm_stream.allocator.policies.apportionment import Plan, round_to_sum
from gvm_stream.allocator.settings import Settings, policy_in_words, refuse_online_settings, warn_without_outcomes
from gvm_stream.allocator.types import Disposition, PromptId, WorkItem


class Finished(NamedTuple):
    """Advantages and loss weights of a step, in the order of its groups. Use one of the two fields, never both."""

    advantages: Floats
    """[B, n], for a trainer that takes advantages from outside. The mean over all B n rollouts of advantage x grad log
    pi is the mean over prompts of the weighted gradient estimates. The baseline is over all rollouts of a prompt, in
    whichever group they are. The advantage is 0 for a rollout without a verdict."""
    weights: Floats
    """[B], for a trainer that makes its own estimate of each group's gradient: multiply the loss of the group by it.
    The mean of these weights is the mean over prompts of the weight in the objective. The weight is 0 for a prompt
    without any verdict."""


class FixedGroups:
    """An allocator for a trainer that samples groups of `n` rollouts, and the same number of groups in every step.

    Example:

    ```python
    import numpy as np
    from gvm_stream.allocator import FixedGroups, Rollouts, Settings

    settings = Settings(policy="adaptive", prompts_per_step=2, budget=Rollouts(rollouts=8))
    groups = FixedGroups(settings, n=4, prompts=["a", "b", "c", "d"], seed=0)
    for step in range(3):
        prompts = groups.step()  # a prompt is repeated for each of its groups
        rewards = np.array([[1.0, 0.0, 0.0, 1.0] for _ in prompts])  # sample and score n responses to each
        advantages = groups.finish(rewards, tokens=np.full(rewards.shape, 20)).advantages
        # Train here, on the mean of -advantages * log pi(response).
    ```

    A step has B = `prompts_per_step` x `budget.rollouts` / n groups. With `max_lag` = 0 the two calls take turns; a
    trainer that samples ahead may call `step` up to `max_lag` more times. Its policy version is the number of finished
    steps. The attribute `allocator` is an `OnlineAllocator` with the other methods, such as `expect`, `set_costs` and
    `time_gain`. A warning says if a part of the policy has no effect: its number of prompts, or its second stage.

    Args:
        settings: The allocation policy, a budget in `Rollouts`, and the limits. `adaptive` rounds these to fit
            `n`. With other policies, `min_rollouts`, `max_rollouts` and `budget.rollouts` must be multiples of `n`.
        n: Number of rollouts in each of the trainer's groups.
        prompts: Ids of all training prompts.
        seed: Seed of all random choices.
        costs: Costs in seconds, as for `OnlineAllocator.set_costs`.

    Raises:
        ValueError: For settings that do not make equal groups, for fewer prompts than a step has, and for duplicate
            prompts.
    """

    def __init__(
        self, settings: Settings, n: int, prompts: Sequence[PromptId], *, seed: int, costs: Costs | None = None
    ) -> None:
        refuse_online_settings(settings)
        if n < 1:
            raise ValueError(f"a group of {n} rollouts was asked for, expected at least 1")
        if not isinstance(settings.budget, Rollouts):
            raise ValueError("groups of a fixed size need a budget in rollouts, which is the same in every step")
        self._adaptive = settings.capabilities.meets_target
        self.n, self.groups_per_step = n, max(round(settings.prompts_per_step * settings.budget.rollouts / n), 1)
        if self._adaptive:
            settings = _rounded(settings, n, self.groups_per_step)
        sizes = {
            "min_rollouts": settings.min_rollouts,
            "budget.rollouts": settings.budget.rollouts,
            "max_rollouts": settings.max_rollouts,
        }
        for name, size in sizes.items():
            if size % n and not self._adaptive:
                raise ValueError(f"{name} = {size:g} must be a multiple of the group size {n}")
        if len(prompts) < settings.prompts_per_step:
            raise ValueError(f"{len(prompts)} prompts are fewer than prompts_per_step = {settings.prompts_per_step}")
        _check_policy(settings)
        if settings.budget.rollouts < 2:  # a control group may have two rollouts
            settings = msgspec.structs.replace(settings, shadow_uniform=0.0)
        policy = None if self._adaptive else Multiples(of=settings.make_policy(), n=n)
        self.allocator = OnlineAllocator(settings, seed=seed, policy=policy, costs=costs)
        if isinstance(self.allocator.planner, AdaptivePlanner):
            self.allocator.planner.exact_total = n * self.groups_per_step, n
        self.allocator.add(prompts)
        self._sampling: deque[tuple[int, list[WorkItem]]] = deque()
        """(policy version, work items) of the steps that are not finished, group by group."""
        self._waiting: tuple[list[WorkItem], Floats, Ints] | None = None
        """Work items, rewards and tokens of a finished step that waits for its gradient norms."""
        self._watch = RewardWatch()

    def describe(self, prompts: Sequence[PromptId], features: Features) -> None:
        """Set the features of prompts, as `OnlineAllocator.describe` does.

        Args:
            prompts: Ids of training prompts.
            features: Their features, in the same order.
        """
        self.allocator.describe(prompts, features)

    def set_prompt_tokens(self, prompts: Sequence[PromptId], tokens: Iterable[int]) -> None:
        """Set the prompt lengths that `Costs` apply to. Without them, prompts cost nothing.

        Args:
            prompts: Ids of training prompts.
            tokens: For each prompt, the number of its tokens that other prompts do not share.
        """
        self.allocator.set_prompt_tokens(prompts, tokens)

    def step(self) -> list[PromptId]:
        """Plan the next step.

        Returns:
            The prompt of each of its B groups, with the groups of a prompt next to each other. The list is empty after
            `settings.steps` steps.

        Raises:
            ValueError: If too many steps are unfinished, or if retired and quarantined prompts leave too few.
        """
        self.commit()
        allocator = self.allocator
        if len(self._sampling) > allocator.settings.max_lag:
            raise ValueError(f"{len(self._sampling)} steps are unfinished, max_lag = {allocator.settings.max_lag}")
        version = allocator.committed_steps
        items = allocator.ask(self.groups_per_step * self.n, version)
        if not items:
            return []
        min_prompts, found = allocator.settings.prompts_per_step, len({item.prompt for item in items})
        if found < min_prompts and not self._adaptive:
            raise ValueError(
                f"only {found} of {min_prompts} prompts can be sampled: the others are retired or quarantined"
            )
        self._sampling.append((version, items))
        return [item.prompt for item in items[:: self.n]]

    def finish(
        self,
        rewards: Floats,
        tokens: Ints,
        *,
        entropies: Floats | None = None,
        successes: ArrayLike | None = None,
        grad_sq_norms: Floats | None = None,
        commit: bool = True,
    ) -> Finished:
        """Learn from the rollouts of the oldest unfinished step.

        Args:
            rewards: Rewards, [B, n]; NaN where there is no verdict.
            tokens: Numbers of response tokens, [B, n].
            entropies: Means of -log pi over the tokens of a response, [B, n], for the policies that choose prompts by
                them.
            successes: Which rollouts are right, [B, n], if `Settings.success_threshold` does not say so.
            grad_sq_norms: Squared gradient norms, [B, n], in any unit that stays the same. Without them, lengths
                stand in.
            commit: False if the norms are known only after the training step. Then call `commit`.

        Returns:
            Advantages [B, n] and loss weights [B]. Use one of the two.

        Raises:
            ValueError: If there is no such step, for another shape, and for values that `OnlineAllocator.tell` does not
                take. Nothing has changed then.
        """
        if not self._sampling:
            raise ValueError("there is no step to finish")
        shape = (self.groups_per_step, self.n)
        allocator = self.allocator
        check_arrays(
            shape, allocator.settings.reward_range, rewards, tokens, entropies=entropies, grad_sq_norms=grad_sq_norms
        )
        won = allocator.settings.succeeded(rewards, successes)
        if entropies is None and allocator.settings.capabilities.needs_entropies:
            policy = allocator.settings.policy
            warnings.warn(f"policy {policy!r} ranks prompts by entropy, but gets no entropies", stacklevel=2)
        self.commit()
        self._watch.observe(won[~np.isnan(rewards)])
        version, items = self._sampling.popleft()
        outcomes = outcomes_of_arrays(
            rewards, tokens, won, version=version, grad_sq_norms=grad_sq_norms, entropies=entropies
        )
        for item, outcome in zip(items, outcomes, strict=True):
            allocator.tell(item.rollout_id, item.attempt, outcome)
        step = items[0].step
        closed = allocator.batch(step)
        assert closed is not None, "all rollouts of a planned step have been told"
        groups_of = Counter(item.group for item in items[:: self.n])
        mean_groups = self.groups_per_step / len(groups_of)
        weight_of = {group.group: mean_groups * group.weight / groups_of[group.group] for group in closed}
        scale = mean_groups * self.n
        advantage_of = {m.rollout_id: scale * group.weight * m.coefficient for group in closed for m in group.members}
        self._waiting = items, rewards.copy(), tokens
        if commit:
            self.commit()
        return Finished(
            np.array([advantage_of.get(item.rollout_id, 0.0) for item in items]).reshape(shape),
            np.array([weight_of.get(item.group, 0.0) for item in items[:: self.n]]),
        )

    def commit(self, grad_sq_norms: Floats | None = None) -> None:
        """Complete a step that was finished with `commit=False`, if there is one. Do so before `state_dict`.

        Args:
            grad_sq_norms: Squared gradient norms of its rollouts, [B, n], if they are known.

        Raises:
            ValueError: For another shape, or a norm that is not a finite number of at least 0.
        """
        if not self._waiting:
            return
        (items, rewards, tokens), allocator = self._waiting, self.allocator
        scored = {items[i].rollout_id: i for i in np.flatnonzero(~np.isnan(rewards.ravel())).tolist()}
        if grad_sq_norms is not None:
            check_arrays(rewards.shape, None, rewards, tokens, grad_sq_norms=grad_sq_norms)
            for rollout_id, i in scored.items():
                allocator.observe_grad_sq_norm(rollout_id, float(grad_sq_norms.flat[i]))
        trained = [member.rollout_id for group in allocator.batch(items[0].step) or () for member in group.members]
        allocator.commit(items[0].step, allocator.committed_steps + 1, {Disposition.TRAINED: trained})
        self._waiting = None

    def metrics(self) -> dict[str, float]:
        """Return named figures for a trainer's logs: group sizes, prompts by their state, and the measured gain."""
        return logged_metrics(self.allocator.census(), self.allocator.gain)

    def state_dict(self) -> dict[str, Any]:
        """Return the state as plain data with bytes in it, for pickle, msgpack or `torch.save`."""
        return self.allocator.state_dict()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continue from a saved state. `step` begins with the oldest step that was not finished.

        Args:
            state: The `state_dict()` of an instance with the same settings, prompts and seed.

        Raises:
            ValueError: If the state does not fit.
        """
        self.allocator.load_state_dict(state)
        self.allocator.redo_uncommitted()
        self._sampling.clear()
        self._waiting = None


def _rounded(settings: Settings, n: int, groups: int) -> Settings:
    """Return settings of the adaptive rule for a step of so many groups of n."""
    fewest = min(math.ceil(settings.min_rollouts / n), groups)
    prompts = min(settings.prompts_per_step, groups // fewest)
    most = max(settings.max_rollouts // n, math.ceil(groups / prompts))
    limits = {"min_rollouts": n * fewest, "max_rollouts": n * most, "budget": Rollouts(rollouts=n * groups / prompts)}
    return msgspec.structs.replace(settings, design="planned", prompts_per_step=prompts, **limits)


def idle_in_fixed_groups(settings: Settings) -> Iterator[str]:
    """Yield a sentence on each part of the policy that has no effect with fixed groups."""
    capabilities, policy = settings.capabilities, policy_in_words(settings)
    if capabilities.sets_prompt_count and not capabilities.meets_target:
        yield (
            f"{policy} decides how many prompts share a step, which has no effect with fixed groups: every step has "
            f"prompts_per_step = {settings.prompts_per_step} prompts"
        )
    if capabilities.two_stage:
        yield f"{policy} has a second stage, which fixed groups never sample"


def _check_policy(settings: Settings) -> None:
    capabilities, policy = settings.capabilities, policy_in_words(settings)
    if capabilities.design != "planned" or capabilities.refills or capabilities.max_draws > 1:
        raise ValueError(f"{policy} changes its plan within a step, which fixed groups cannot")
    for problem in idle_in_fixed_groups(settings):
        warnings.warn(problem, stacklevel=3)
    warn_without_outcomes(settings, stacklevel=4)


class Multiples(Policy, frozen=True, kw_only=True):
    """Wraps a policy and rounds its group sizes to multiples of `n`, keeping their sum."""

    of: Policy
    n: int

    def plan(self, view: PromptStats, budget: AnyBudget) -> Plan:
        rollouts, price, _ = self.of.plan(view, budget)
        total = round(budget.rollouts * len(view.prompts))
        groups = round_to_sum(
            rollouts.astype(np.float64), total // self.n, view.min_rollouts // self.n, view.max_rollouts // self.n
        )
        return Plan(groups * self.n, price)

    def select(self, view: PromptStats, count: int) -> Ints | None:
        return self.of.select(view, count)

    def unwrapped(self) -> Policy:
        return self.of
