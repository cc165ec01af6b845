"""Allocation for a training loop that has its own prompts, and asks which to sample and how many rollouts each gets.

The group sizes follow from results of earlier batches alone, so the gradient of every prompt stays unbiased.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from threading import Lock
from typing import Any, NamedTuple

import msgspec
import numpy as np
from numpy.typing import ArrayLike

from gvm_stream.allocator.adaptive.planner import AdaptivePlanner
from gvm_stream.allocator.adaptive_batches import AdaptiveBatches
from gvm_stream.allocator.arrays import Floats, Ints
from gvm_stream.allocator.costs import Costs, check_costs, check_prompt_tokens
from gvm_stream.allocator.estimates.features import Features
from gvm_stream.allocator.monitoring.logged import logged_metrics
from gvm_stream.allocator.monitoring.reward_watch import RewardWatch
from gvm_stream.allocator.online import OnlineAllocator
from gvm_stream.allocator.outcome_check import check_arrays, check_some_prompts, outcomes_of_arrays
from gvm_stream.allocator.published.batches import PolicyBatches
from gvm_stream.allocator.published.planner import PolicyPlanner
from gvm_stream.allocator.settings import Settings, policy_in_words, refuse_online_settings, warn_without_outcomes
from gvm_stream.allocator.types import PromptId, Scored

STATE_FORMAT = 1


class CommittedBatch(NamedTuple):
    """Advantages and loss weights for the trainer, [N] each, in the order of the rollouts. Use one of the two fields,
    never both. Both are 0 for a rollout without a verdict."""

    advantages: Floats
    """Advantage of each rollout, for a trainer that takes them from outside. The mean over all rollouts of advantage x
    grad log pi is the mean over prompts of the weighted gradient estimates, when the prompts have `budget.rollouts` on
    average."""
    weights: Floats
    """Factor on each rollout's advantage, for a trainer that has its own baseline within each group. Prompts
    then count alike, however many rollouts they have."""


class BatchAllocator:
    """Tells a training loop with its own batches which prompts to sample, and how many rollouts each should get.

    Example:

    ```python
    from gvm_stream.allocator import BatchAllocator, Settings

    allocator = BatchAllocator(Settings(policy="adaptive"), seed=0)
    candidates = ["a", "b", "c", "d"]
    for step in range(3):
        prompts = [candidates[i] for i in allocator.select(candidates, count=2)]  # optional
        sizes = allocator.sizes(prompts)
        ids = [prompt for prompt, size in zip(prompts, sizes) for _ in range(size)]
        rewards = [i % 2 for i in range(len(ids))]  # sample a response for each id, and score it
        advantages = allocator.commit(ids, rewards, tokens=[20] * len(ids)).advantages
        # Train here, on the mean of -advantages * log pi(response).
    ```

    A prompt is known by any text that stays the same, and need not be added first. All methods may be called from
    several threads.

    Args:
        settings: The allocation policy, the budget and the limits. The settings that plan steps (`steps`,
            `prompts_per_step`) or repeat failed attempts are not used. Only `adaptive` has control groups.
        seed: Seed of all random choices.
        costs: Costs in seconds, as for `set_costs`.
        leave_one_out: True if the trainer has its own baseline, or drops groups with equal rewards. `adaptive` then
            takes no baseline from the estimated pass rate, and so plans no groups of one. Other policies never do.

    Raises:
        ValueError: For a policy that picks from all prompts or changes its plan during a group, and for `retire_alpha`.
    """

    def __init__(
        self, settings: Settings, *, seed: int, costs: Costs | None = None, leave_one_out: bool = False
    ) -> None:
        refuse_online_settings(settings)
        if settings.capabilities.meets_target:  # the caller sets the number of prompts
            least = max(settings.min_rollouts, 1 + leave_one_out)
            fixed = {"design": "planned", "options": settings.options | {"keep_size": True}, "min_rollouts": least}
            settings = msgspec.structs.replace(settings, **fixed)
        capabilities = settings.capabilities
        if capabilities.changes_plan or capabilities.picks_prompts or capabilities.sets_prompt_count:
            raise ValueError(f"{policy_in_words(settings)} decides more than the sizes of groups: use OnlineAllocator")
        if settings.retire_alpha:
            raise ValueError(f"retire_alpha = {settings.retire_alpha}: only OnlineAllocator can leave out prompts")
        warn_without_outcomes(settings, stacklevel=3)
        self.settings, self._seed, self._lock = settings, seed, Lock()
        self.leave_one_out = leave_one_out or not capabilities.meets_target
        """False if the baseline of the advantages may be the estimated pass rate."""
        self.version = 0
        """Newest policy version seen so far."""
        self._watch = RewardWatch()
        self._begin()
        self.set_costs(costs)

    def describe(self, prompts: Sequence[PromptId], features: Features) -> None:
        """Set the features of prompts, so that each gets its prior from similar prompts.

        Args:
            prompts: Ids of prompts, which may be new.
            features: Their features, in the same order.

        Raises:
            ValueError: For bad features, or unless the estimates are learned. Nothing has changed then.
        """
        with self._lock:
            encoded = self._core.estimates.population.encode(features, len(prompts))  # before prompts are added
            self._core.planner.describe(np.array(self._positions(prompts), np.int64), encoded)

    def expect(self, successes: float, failures: float, prompts: Sequence[PromptId] | None = None) -> None:
        """Take the outcomes of an evaluation before training as the first prior, as `OnlineAllocator.expect` does.

        Args:
            successes: Number of correct responses in the evaluation.
            failures: Number of wrong responses.
            prompts: Ids of the prompts that the evaluation stands for; None for all that are known so far.
        """
        check_some_prompts(prompts)
        with self._lock:
            self._add_new(() if prompts is None else prompts)
            self._core.expect(successes, failures, prompts)

    def set_prompt_tokens(self, prompts: Sequence[PromptId], tokens: Iterable[int]) -> None:
        """Set the prompt lengths that `Costs` apply to.

        Args:
            prompts: Ids of prompts, which may be new.
            tokens: For each prompt, the number of its tokens that other prompts do not share.

        Raises:
            ValueError: Unless each prompt has an integer of at least 0.
        """
        counts = check_prompt_tokens(tokens, len(prompts))
        with self._lock:
            self._core.estimates.set_prompt_tokens(np.array(self._positions(prompts), np.int64), counts)

    def set_costs(self, costs: Costs | None) -> None:
        """Have `elimination` select by seconds instead of by tokens, or have `adaptive` subsample.

        Args:
            costs: The costs, or None to count tokens.

        Raises:
            ValueError: For anything but `Costs` or None, and for a policy that does not use costs.
        """
        if check_costs(costs) and not self.settings.capabilities.uses_costs:
            adaptive = self.settings.capabilities.meets_target
            given = "a number as training_cost" if adaptive else f"policy {self.settings.policy!r}"
            raise ValueError(f'costs have no effect with {given}; expected elimination, or adaptive with "auto"')
        self._core.planner.costs = costs

    def candidates_for(self, count: int) -> int:
        """Return how many candidates to offer to `select`.

        With more candidates, even the best prompts are sometimes skipped; with fewer, worse prompts have to be taken.

        Args:
            count: Number of prompts to be selected.
        """
        return self._rule.candidates_for(count)

    def select(
        self, candidates: Sequence[PromptId], count: int | None = None, *, strata: Sequence[str] | None = None
    ) -> Ints:
        """Choose the prompts to sample. Only `adaptive` and `elimination` prefer some to others.

        `commit` applies the importance weight from the last time that a prompt was selected.

        Args:
            candidates: Ids of the prompts to choose from. One that is chosen twice becomes one group in `commit`.
            count: Exact number of prompts to choose. Without it, each candidate is drawn independently with its own
                probability, so a loop may ask about one at a time.
            strata: The name of a set for each candidate. Each set keeps the share that it has of the candidates, under
                `adaptive` on average. This needs `count`.

        Returns:
            Indices into `candidates`, in rising order.

        Raises:
            ValueError: For a count out of reach, strata that do not fit, and a prompt that is not a text.
        """
        offered = len(candidates)
        if count is not None and not (hasattr(count, "__index__") and 0 <= count <= offered):
            raise ValueError(f"count = {count!r}, expected an integer from 0 to the {offered} candidates")
        if strata is not None and (count is None or len(strata) != offered):
            raise ValueError(f"{len(strata)} strata with count = {count}, expected {offered} and a count")
        with self._lock:
            asked = np.array(self._positions(candidates), np.int64)
            if count == 0 or not offered:
                return np.arange(0)
            names = [""] * offered if strata is None else list(map(str, strata))
            _, stratum_of = np.unique(names, return_inverse=True)
            return self._rule.select(asked, count, stratum_of, self.version)

    def sizes(self, prompts: Sequence[PromptId], total: int | None = None) -> Ints:
        """Plan the group sizes of these prompts.

        Nothing is reserved. The answer stays the same until more results are committed or other prompts are asked for.

        Args:
            prompts: Ids of B prompts.
            total: Exact sum of the sizes. Without it, `budget` holds on average over the prompts that the loop asks
                for, so it may ask for one at a time. Advantages and weights are for a mean group size of
                `budget.rollouts`, so another mean scales the gradient.

        Returns:
            The number of rollouts that each prompt should get now, [B].

        Raises:
            ValueError: For a total out of reach, and for a prompt that is not a text.
        """
        min_rollouts, max_rollouts, count = self.settings.min_rollouts, self.settings.max_rollouts, len(prompts)
        if total is not None and not count * min_rollouts <= total <= count * max_rollouts:
            raise ValueError(
                f"total = {total}: {count} prompts get from {count * min_rollouts} to {count * max_rollouts} rollouts"
            )
        if not count:
            return np.zeros(0, np.int64)
        with self._lock:
            return self._rule.sizes(self._positions(prompts), total, self.version)

    def commit(
        self,
        prompts: Sequence[PromptId],
        rewards: ArrayLike,
        tokens: ArrayLike,
        *,
        grad_sq_norms: ArrayLike | None = None,
        version: int | None = None,
        successes: ArrayLike | None = None,
    ) -> CommittedBatch:
        """Learn from N finished rollouts. All rollouts of a prompt must come in one call.

        Args:
            prompts: Id of each rollout's prompt, [N].
            rewards: Rewards, [N]; NaN where there is no verdict.
            tokens: Numbers of generated tokens, [N].
            grad_sq_norms: Squared gradient norms, [N], if they are known.
            version: Policy version that sampled the rollouts. Without it, every call counts as a new version.
            successes: Which rollouts are right, [N], if `Settings.success_threshold` does not say so.

        Returns:
            Advantages and loss weights, [N] each. Use one of the two.

        Raises:
            ValueError: For arrays of other lengths and for values out of range. Nothing has changed then.
        """
        reward, length = np.asarray(rewards, np.float64), np.asarray(tokens)
        grad_sq_norm = None if grad_sq_norms is None else np.asarray(grad_sq_norms, np.float64)
        check_arrays((len(prompts),), self.settings.reward_range, reward, length, grad_sq_norms=grad_sq_norm)
        succeeded = self.settings.succeeded(reward, successes)
        advantages, weights = np.zeros(len(reward)), np.zeros(len(reward))
        with self._lock:
            sampled = self.version if version is None else version
            rows_of = _rows_by_prompt(self._positions(prompts))
            outcomes = outcomes_of_arrays(reward, length, succeeded, version=sampled, grad_sq_norms=grad_sq_norm)
            groups = {prompt: [outcomes[row] for row in rows] for prompt, rows in rows_of.items()}
            self._watch.observe(succeeded[~np.isnan(reward)])
            weighted = self._rule.commit(groups, sampled) if groups else []
            for rows, (weight, coefficients) in zip(rows_of.values(), weighted, strict=True):
                if scored := [row for row in rows if isinstance(outcomes[row], Scored)]:
                    factor = self.settings.budget.rollouts * weight
                    advantages[scored] = factor * coefficients
                    weights[scored] = factor / len(scored)
            self.version = max(self.version, sampled + (version is None))
        return CommittedBatch(advantages, weights)

    def metrics(self) -> dict[str, float]:
        """Return named figures for a trainer's logs: the prompts by their state. `adaptive` adds the group sizes of the
        last commit, and the measured gain."""
        with self._lock:
            core = self._core
            return logged_metrics(core.monitor.census(self.version), core.gain) if core.prompts.ids else {}

    def state_dict(self) -> dict[str, Any]:
        """Return the state as plain data with bytes in it, for pickle, msgpack or `torch.save`."""
        with self._lock:
            return {
                "format": STATE_FORMAT,
                "ids": list(self._core.prompts.ids),
                "estimates": self._core.estimates.state_dict(),
                "version": self.version,
                "costs": msgspec.to_builtins(self._core.planner.costs),
                **self._rule.state_dict(),
            }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continue from a saved state.

        The loop may have other prompts now: new ones start without results, and those that it no longer asks for do not
        matter.

        Args:
            state: An earlier `state_dict()`.

        Raises:
            ValueError: For a state that is not of this class.
        """
        if (found := state.get("format")) != STATE_FORMAT or "recent" not in state:
            raise ValueError(f"this is no state of a BatchAllocator (format {found}, expected {STATE_FORMAT})")
        with self._lock:
            costs = msgspec.convert(state.get("costs", self._core.planner.costs), Costs | None)
            self._begin()
            self._core.planner.costs = costs
            self._core.add(state["ids"])
            self._core.estimates.load_state_dict(state["estimates"])
            self._rule.load_state_dict(state)
            self.version = state["version"]

    def _begin(self) -> None:
        """Start without prompts. The caller samples the groups, so the core never issues work."""
        settings = self.settings
        if not settings.capabilities.meets_target:  # other policies have control groups only in batches that they plan
            settings = msgspec.structs.replace(settings, shadow_uniform=0.0)
        self._core = core = OnlineAllocator(settings, seed=self._seed)
        self._rule: AdaptiveBatches | PolicyBatches
        if isinstance(core.planner, AdaptivePlanner):
            core.planner.leave_one_out = self.leave_one_out
            self._rule = AdaptiveBatches(core.planner, core.prompts, core.monitor, self._seed)
        else:
            assert isinstance(core.planner, PolicyPlanner)
            self._rule = PolicyBatches(core.planner)

    def _add_new(self, prompts: Iterable[PromptId]) -> None:
        self._core.add([prompt for prompt in dict.fromkeys(prompts) if prompt not in self._core.prompts.position])

    def _positions(self, prompts: Sequence[PromptId]) -> list[int]:
        self._add_new(prompts)
        return [self._core.prompts.position[prompt] for prompt in prompts]


def _rows_by_prompt(prompts: Sequence[int]) -> dict[int, list[int]]:
    """Return the rows that each prompt has, in the order of the prompts' positions."""
    rows: dict[int, list[int]] = {prompt: [] for prompt in sorted(set(prompts))}
    for row, prompt in enumerate(prompts):
        rows[prompt].append(row)
    return rows
