"""The interface through which the scheduler gets a policy's decisions, and what its two implementations share.

`adaptive/planner.py` implements it for the default policy, and `published/planner.py` for all others.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Literal, NamedTuple, Protocol

import msgspec
import numpy as np

from gvm_stream.allocator.arrays import Ints
from gvm_stream.allocator.costs import Costs, TimeModel, is_amount
from gvm_stream.allocator.estimates.features import Encoded
from gvm_stream.allocator.estimates.population import HeldOutOutcomes
from gvm_stream.allocator.estimates.table import Estimates
from gvm_stream.allocator.objectives import Objective, weights
from gvm_stream.allocator.open_group import OpenBatch, OpenGroup, PlannedGroup
from gvm_stream.allocator.policies.base import Policy, PromptStats
from gvm_stream.allocator.policies.stopping_rule import StoppingRule
from gvm_stream.allocator.prompts import Prompts
from gvm_stream.allocator.selection.draw import CandidateDraw
from gvm_stream.allocator.selection.states import prompt_states
from gvm_stream.allocator.settings import Settings
from gvm_stream.allocator.statistics.grades import Grades
from gvm_stream.allocator.statistics.reward_scale import RecentRewards, RewardFloor
from gvm_stream.allocator.statistics.sampling_variance import GroupVariance, SampledGroup
from gvm_stream.allocator.types import ClosedGroup, Exit, Scored
from gvm_stream.common.reward_signal import GroupRewards, RewardScale

MAX_EXPECTED = 64
"""Greatest weight of an evaluation in the prior, in rollouts. Held-out prompts may differ from training prompts."""
PRIOR_SAMPLE = 1024
"""Number of prompts that stand for all of them before training."""


class Decision(NamedTuple):
    """What becomes of an open group: it gets `more` rollouts, or it ends with an `exit`."""

    group: OpenGroup
    more: int = 0
    exit: Exit | None = None
    cause: str = ""
    """Why it ends, in words, if there is more to say than the exit."""
    dropped: bool = False
    """True if it is not trained on."""
    replacement: PlannedGroup | None = None
    """A group that takes its place in the batch."""


class GroupCoefficients(NamedTuple):
    coefficients: list[float]
    weights: list[float] | None = None
    """`Member.weight` of each rollout; None for 0."""
    variance_ratio: float | None = None
    train_probs: list[float] | None = None
    """`Member.train_prob` of each rollout; None for 1."""


class OpenWork(Protocol):
    """What a planner may read of the scheduler."""

    prompts: Prompts
    version: int
    batches: dict[int, OpenBatch]
    groups: dict[int, OpenGroup]

    def is_busy(self, prompt: int) -> bool: ...

    def batch(self, step: int) -> tuple[ClosedGroup, ...] | None: ...


class Decider(Protocol):
    """The decisions that the scheduler carries out, as `GroupPlanner` describes them."""

    def plan_batch(
        self, prompts: Prompts, step: int, version: int, busy: Callable[[int], bool], exclude: frozenset[int]
    ) -> list[PlannedGroup]: ...

    def advance(self, group: OpenGroup, work: OpenWork) -> Sequence[Decision]: ...

    def after_drop(self, group: OpenGroup, work: OpenWork) -> Sequence[Decision]: ...

    def draws_again(self, batch: OpenBatch, work: OpenWork) -> bool: ...

    def coefficients(self, group: OpenGroup, outcomes: GroupRewards) -> GroupCoefficients: ...


class GroupPlanner(ABC):
    """Applies a policy. A plan depends only on earlier groups, and on (seed, step)."""

    def __init__(self, settings: Settings, estimates: Estimates, seed: int, policy: Policy | None = None) -> None:
        """Use `policy`, if it is given, instead of that of the settings."""
        if policy and settings.variance_target:
            raise ValueError(f"policy = {policy!r} conflicts with variance_target, which sets the group sizes")
        self.settings = settings
        self.policy: Policy = policy or settings.make_policy()
        self.capabilities = settings.capabilities_of(policy) if policy else settings.capabilities
        self.draw = CandidateDraw(settings.budget.rollouts)
        self.planned_variance: float | None = None
        """Planned variance of the mean gradient of the newest step, with a budget `Variance` or selected prompts."""
        self.relative_target = settings.relative_target if settings.coefficient == "rloo" else None
        """Target of the newest batch, in the unit of `Settings.variance_target`."""
        self.steps = settings.steps
        """Number of batches of the run, for `PromptStats.steps`. A caller that ends the run earlier sets it."""
        self.price = math.nan
        """Decrease of variance per token of the last rollout granted in the newest step."""
        self.costs: Costs | None = None
        """The costs in seconds by which the policy allocates; None for tokens."""
        self.recent_rewards, self.reward_floor = RecentRewards(), RewardFloor()
        self.estimates = estimates
        self._seed = seed
        self.control_share = settings.shadow_uniform
        """Share of the groups that are controls on uniformly drawn prompts."""
        if self.capabilities.curriculum:  # half of the controls are drawn uniformly, half among the selected prompts
            self.control_share *= 0.5 if settings.max_rollouts > 1 else 0.0
        self.control_rollouts = settings.control_rollouts
        self.decider: Decider = self
        """Where the scheduler gets its decisions. A journal takes this place to record or to repeat them."""

    # --- decisions ---

    @abstractmethod
    def plan_batch(
        self,
        prompts: Prompts,
        step: int,
        version: int,
        busy: Callable[[int], bool],
        exclude: frozenset[int] = frozenset(),
    ) -> list[PlannedGroup]:
        """Select the prompts of a batch and return their groups; none if no prompt can be sampled. `busy` tells whether
        a prompt has an open group, and `exclude` has the prompts of the batch's earlier draws."""

    def begin(self, group: OpenGroup, batch: OpenBatch) -> None:  # noqa: B027
        """Prepare a new group for its first rollout."""

    @abstractmethod
    def advance(self, group: OpenGroup, work: OpenWork) -> Sequence[Decision]:
        """Return what follows from a group's newest outcome."""

    def after_drop(self, group: OpenGroup, work: OpenWork) -> Sequence[Decision]:
        """Return what follows for other groups once the caller has dropped this one."""
        return ()

    def draws_again(self, batch: OpenBatch, work: OpenWork) -> bool:
        """Return whether a batch whose groups have all ended gets further prompts."""
        return False

    @abstractmethod
    def coefficients(self, group: OpenGroup, outcomes: GroupRewards) -> GroupCoefficients:
        """Return the coefficients of a group that has ended with at least one scored rollout."""

    def for_training(self, batch: tuple[ClosedGroup, ...]) -> tuple[ClosedGroup, ...]:
        """Return a complete batch with the coefficients to train with, which may depend on all its groups."""
        return batch

    @abstractmethod
    def observe(
        self, batch: OpenBatch, groups: Sequence[tuple[OpenGroup, ClosedGroup]], variances: Mapping[int, GroupVariance]
    ) -> None:
        """Learn from a committed batch. `variances` are those of its groups under a target, by their numbers."""

    def plan_whole_groups(self) -> None:
        """Meet a variance target in one round from now on, for rewards that compare the responses of a group."""
        self.capabilities = replace(self.capabilities, design="planned")

    # --- what is known before training ---

    def check_frequency(self, frequency: float) -> None:  # noqa: B027
        """Raise ValueError if prompts cannot be sampled with this frequency."""

    def describe(self, prompts: Ints, features: Encoded) -> None:
        self.estimates.population.describe(prompts, features)

    def expect(self, prompts: Ints, successes: float, failures: float) -> None:
        """Raise ValueError for bad counts, or unless the estimates are learned."""
        for name, count in (("successes", successes), ("failures", failures)):
            if not is_amount(count):
                raise ValueError(f"{name} = {count!r:.40} must be a finite number of at least 0")
        population, share = self.estimates.population, min(1.0, MAX_EXPECTED / max(successes + failures, 1))
        if successes + failures:
            population.expect(prompts, share * successes, share * failures)

    def expect_differences(self, parts: Sequence[HeldOutOutcomes]) -> None:
        """Take the outcomes of an evaluation by label. Raise ValueError unless the estimates are learned."""
        capped = [part._replace(rollouts=min(part.rollouts, MAX_EXPECTED)) for part in parts]
        self.estimates.population.expect_differences(capped)

    # --- estimates ---

    def prompt_stats(
        self, prompts: Ints, version: int, rng: np.random.Generator | None = None, step: int = 0
    ) -> PromptStats:
        s, e = self.settings, self.estimates
        posterior = e.posterior(prompts, version)
        cost = e.costs(prompts)
        success, failure = e.grad_sq_norms(prompts, cost)
        return PromptStats(
            prompts=prompts,
            posterior=posterior,
            prior=e.prior_of(prompts, version) if self.capabilities.draws_prompts else None,
            grad_sq_norm_success=success,
            grad_sq_norm_failure=failure,
            cost=cost,
            weight=weights(self.objective, posterior.mean(), s.coefficient)
            * self.policy.unwrapped().objective_factors(posterior),
            groups=e.groups(prompts),
            version=version,
            coefficient=s.coefficient,
            min_rollouts=s.min_rollouts,
            max_rollouts=s.max_rollouts,
            price_factor=1.0,
            rng=rng or self.rng(0, 3),
            group_cost=e.group_costs(prompts),
            entropy=e.entropies(prompts),
            step=step,
            steps=self.steps,
            grades=self.grades(prompts),
            prompt_tokens=e.prompt_tokens(prompts),
            time=self.time_model(self.costs) if self.costs else None,
        )

    @property
    def objective(self) -> Objective:
        return self.settings.objective

    def time_model(self, costs: Costs) -> TimeModel:
        rollouts = self.settings.budget.rollouts
        return TimeModel(costs, round(rollouts), rollouts * self.settings.prompts_per_step)

    def grades(self, prompts: Ints) -> Grades | None:
        return self.estimates.rewards.grades(prompts) if self.settings.coefficient == "rloo" else None

    def real(self, scored: Sequence[Scored]) -> list[Scored]:
        """Return the outcomes whose rewards are no stand-ins."""
        return [one for one in scored if not (one.stand_in or (one.truncated and self.settings.truncated_last))]

    def remember_rewards(self, groups: Sequence[tuple[OpenGroup, ClosedGroup]]) -> None:
        """Count the rewards of a committed batch in the scales and in the floor."""
        self.recent_rewards = self.recent_rewards.after([rewards_of(closed) for _, closed in groups])
        outcomes = (self.real(group.counted_outcomes()) for group, _ in groups)
        real = [GroupRewards([o.reward for o in some], [o.accepted for o in some]) for some in outcomes]
        self.reward_floor.add(group.rewards for group in real)
        self.reward_floor.add_mixed(real)

    def reward_scale(self, groups: Iterable[ClosedGroup]) -> RewardScale:
        batch = [*map(rewards_of, groups)]
        return self.recent_rewards.after(batch).scale(batch)

    def states(self, prompts: Ints, version: int) -> Ints:
        """Return the index into `STATES` of each prompt."""
        estimates = self.estimates
        return prompt_states(estimates.posterior(prompts, version), estimates.groups(prompts), self.grades(prompts))

    @property
    @abstractmethod
    def gain_measure(self) -> Literal["signal", "variance"] | None:
        """The quantity by which the gain over uniform allocation is measured; None if the control
        groups do not differ from the others."""

    @property
    def curriculum_strength(self) -> float | None:
        """Strength of the curriculum of `adaptive`, from 0 to 1; None if there is none."""
        return None

    repeated_signal = staticmethod(SampledGroup.repeated_signal)
    """Estimate of a prompt's squared gradient. The replay of journals up to revision 4 has another."""

    @property
    def variance_calibration(self) -> float:
        """Real sampling variance over that by the squared norms, both relative to equal groups, as plans assume it."""
        return 1.0

    def calibrate_variance(self, ratio: float) -> None:  # noqa: B027
        """Take a measurement of `variance_calibration`. Only the adaptive rule needs one: with a leave-one-out
        baseline, errors of the squared norms mostly cancel."""

    def rng(self, step: int, purpose: int, earlier: int = 0) -> np.random.Generator:
        """Return the random stream that a step has for one purpose, after `earlier` draws of its prompts."""
        key = self._seed, step, purpose
        return np.random.default_rng((*key, earlier) if earlier else key)

    # --- state ---

    def stopping_rule(self, saved: object) -> StoppingRule | None:
        """Return the stopping rule of a saved group. Without one, the group ends at the size that it has."""
        return None

    def planning_state(self) -> dict[str, Any]:
        """Return all that `plan_batch` changes in the planner, as plain data."""
        targets = {"planned_variance": self.planned_variance, "relative_target": self.relative_target}
        return {"price": self.price, "draw": self.draw.state_dict(), **targets}

    def load_planning_state(self, state: dict[str, Any]) -> None:
        self.planned_variance, self.relative_target = state["planned_variance"], state["relative_target"]
        self.price = state["price"]
        self.draw.load_state_dict(state["draw"])

    def state_dict(self) -> dict[str, Any]:
        return {"price": self.price, "price_factor": 1.0, "costs": msgspec.to_builtins(self.costs)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.price = state["price"]
        self.costs = msgspec.convert(state.get("costs", self.costs), Costs | None)


def rewards_of(group: ClosedGroup) -> GroupRewards:
    return GroupRewards([member.reward for member in group.members], [member.accepted for member in group.members])
