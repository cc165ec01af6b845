"""The settings of an `OnlineAllocator` and their checks."""

from __future__ import annotations

import math
import warnings
from collections.abc import Iterator
from dataclasses import replace
from functools import cache, cached_property, partial
from typing import Any, Literal

import msgspec
import numpy as np
from numpy.typing import ArrayLike

from gvm_stream.allocator import budget as budgets
from gvm_stream.allocator import builtin_policies  # noqa: F401
from gvm_stream.allocator.arrays import Bools, Floats
from gvm_stream.allocator.budget import AnyBudget, Rollouts, Tokens, Variance
from gvm_stream.allocator.conflicts import options_of_elimination, target_conflicts
from gvm_stream.allocator.costs import is_amount
from gvm_stream.allocator.estimates.table import Estimates
from gvm_stream.allocator.objectives import Objective, Own
from gvm_stream.allocator.policies import Capabilities, Coefficient, Design, Policy, PromptStats, make_policy
from gvm_stream.allocator.selection.retirement import Retirement
from gvm_stream.allocator.statistics.posterior import Posterior
from gvm_stream.common.reward_signal import SUCCESS_REWARD

OF_COUNTS = ("memory_versions", "learn_prior", "change_point")


class _NotGiven(int):
    """A default that can be told from the same number given by the caller."""


class _NotNamed(str):
    """The default policy, which can be told from the same name given by the caller."""


@cache
def _default_budget(rollouts: float) -> Rollouts:
    """Return the one object by which a budget of this size is known not to be given."""
    return Rollouts(rollouts=float(rollouts))


class Settings(msgspec.Struct, frozen=True, kw_only=True, dict=True):
    """Settings of `OnlineAllocator`, `BatchAllocator` and `FixedGroups`.

    Example:

    ```python
    from gvm_stream.allocator import Rollouts, Settings

    # Sample solved and hopeless prompts rarely, and give the others 8 rollouts on average.
    settings = Settings(policy="elimination", budget=Rollouts(rollouts=8), min_rollouts=4, max_rollouts=16)
    ```

    Args:
        policy: Name of the allocation policy, or `module:Class` for your own `Policy`. The default, `adaptive`,
            selects prompts, and samples each until its variance target is met, or plans its size for a trainer that
            needs that. `neyman` only sizes groups, `elimination` selects prompts and plans their sizes, and `uniform`
            treats all prompts alike. If you name none and another setting does not work with `adaptive`, the policy is
            `elimination`, and a warning says why.
        options: Hyper-parameters of the policy. Those that are left out have their published defaults.
        design: One of the designs of the policy; None selects its default.
        coefficient: Gradient estimator of a prompt, which sets the variance to minimise and the coefficients of the
            rollouts.
        objective: How prompts are weighted by their pass rates: `Own`, `Mean`, `Log` or `Power`.
        budget: What a batch may spend: `Rollouts`, `Tokens`, `Variance` or `Price`. The default is 8 rollouts for
            a prompt, but at least `min_rollouts`, and under `adaptive` at most `max_rollouts`.
        prompts_per_step: Number of prompts sampled in a training batch, unless the policy chooses that number.
        min_rollouts: Smallest group size. It is at least 2 with `rloo`, whose baseline needs a second rollout, except
            under `adaptive`, where the default is 1.
        max_rollouts: Largest group size. With `variance_target`, the default grows to four times the size of equal
            groups that would meet the target.
        keep: Greatest number of rollouts of a group to train on; None for all. Half of them are successes and half
            failures where there are enough of both. The gradient stays unbiased.
        shadow_uniform: Share of groups that serve as controls: they get the mean group size whatever the policy says,
            so that its gain can be measured.
        estimates: `counts`: one prior for all prompts, and counts that decay by `memory_versions`. `learned`: a prior
            for each prompt from its `Features`, of learned strength, and learned forgetting. `auto`: `learned` for
            `adaptive`, `elimination` and with `variance_target`, unless `memory_versions`, `learn_prior` or
            `change_point` is set.
        memory_versions: Numbers of policy versions after which the fast and the slow counts of earlier groups have
            decayed to 1/e.
        prior: Beta prior (successes, failures) of pass rates. The learned prior starts from it.
        learn_prior: True to fit the prior to the prompts seen (empirical Bayes).
        change_point: Threshold for a change of a prompt's pass rate. A group resets the prompt's counts if its
            log Bayes factor (the prompt's posterior against the prior) is below minus this value; 0 for never.
        max_tokens: Maximum response length in tokens; None if there is no limit.
        reward_range: Rewards outside this range are refused; None accepts any finite number.
        retire_alpha: A prompt is retired once a confidence sequence of this level shows that its pass rate is
            below `dead_below` or above `solved_above`; 0 for never.
        dead_below: Pass rate below which `retire_alpha` retires a prompt as hopeless.
        solved_above: Pass rate above which `retire_alpha` retires a prompt as solved.
        readmit_versions: Number of policy versions after which a retired prompt comes back.
        on_close: Treatment of rollouts that are still running when a group ends early: they are cancelled, or they are
            waited for and used for the estimates only.
        rounds_ahead: Sequential design: number of rounds launched before it is known whether they are needed. They keep
            idle samplers busy, but waste tokens.
        max_lag: Maximum off-policy lag: the number of training batches that the oldest token of a rollout may be
            behind.
        max_attempts: Number of attempts at a rollout before it counts as failed.
        steps: Total number of training batches; None for no end.
        success_threshold: Minimum reward that counts as a success, for rollouts without an explicit `success`; None for
            0.5.
        truncated_last: True to give a truncated rollout that is marked as a failure at most the lowest reward among the
            complete rollouts of its group.
        variance_target: Sampling variance of a batch's gradient, as a multiple of that of equal groups of
            `budget.rollouts`; None for no target. Each prompt is sampled in rounds until its share is met, or in one
            round with `design = "planned"`. This is for `OnlineAllocator`, with `adaptive`, `neyman` or
            `elimination`. Without it, `adaptive` chooses a target.
        carry_over: True to complete a batch with the groups that finish first. Late groups join a later batch, and are
            waited for only at `max_lag`. This is for `OnlineAllocator`.

    Raises:
        ValueError: For values that are out of range or do not fit together. The message names them.
    """

    policy: str = _NotNamed("adaptive")
    options: dict[str, Any] = {}
    design: Design | None = None
    coefficient: Coefficient = "rloo"
    objective: Objective = Own()
    budget: AnyBudget = _default_budget(8.0)
    prompts_per_step: int = _NotGiven(32)
    min_rollouts: int = _NotGiven(2)
    max_rollouts: int = _NotGiven(budgets.MAX_ROLLOUTS)
    keep: int | None = None
    shadow_uniform: float = 0.05
    estimates: Literal["auto", "counts", "learned"] = "auto"
    memory_versions: tuple[float, float] = (16.0, 128.0)
    prior: tuple[float, float] = (0.5, 0.5)
    learn_prior: bool = True
    change_point: float = 3.0
    max_tokens: int | None = None
    reward_range: tuple[float, float] | None = None
    retire_alpha: float = 0.0
    dead_below: float = 0.02
    solved_above: float = 0.98
    readmit_versions: int = 200
    on_close: Literal["cancel", "drain"] = "cancel"
    rounds_ahead: int = 0
    max_lag: int = 1
    max_attempts: int = 5
    steps: int | None = None
    success_threshold: float | None = None
    truncated_last: bool = False
    variance_target: float | None = None
    carry_over: bool = False

    def __post_init__(self) -> None:
        largest, (low, high) = budgets.MAX_ROLLOUTS, budgets.TARGET_RANGE
        defaults = {name for name in self.__struct_fields__ if isinstance(getattr(self, name), _NotGiven)}
        if isinstance(self.policy, _NotNamed):
            defaults.add("policy")
            msgspec.structs.force_setattr(self, "policy", self._default_policy())
        if isinstance(self.budget, Rollouts) and self.budget is _default_budget(self.budget.rollouts):
            defaults.add("budget")
            size = float(max(min(8, self.max_rollouts) if self.policy == "adaptive" else 8, self.min_rollouts, 1))
            msgspec.structs.force_setattr(self, "budget", _default_budget(size))
            largest = math.ceil(largest / size) * int(size)  # whole groups fit
        self.__dict__["defaults"] = defaults
        if (target := self.variance_target) is not None:
            if type(target) is bool or not (is_amount(target) and low <= target <= high):
                raise ValueError(f"variance_target = {target!r:.40} must be a number from {low:g} to {high:g}")
            budgets.check(self.budget)
            msgspec.structs.force_setattr(self, "variance_target", float(target))
            largest = budgets.max_rollouts_for(self.budget.rollouts, target)
        fewest = 1 if self.policy == "adaptive" else 2
        for name, value in (("prompts_per_step", 32), ("min_rollouts", fewest), ("max_rollouts", largest)):
            if name in defaults:
                msgspec.structs.force_setattr(self, name, value)
        self.check()

    def _default_policy(self) -> str:
        """Return `adaptive`, or `elimination` with a warning if a given setting needs it, as in a run."""
        values = msgspec.structs.asdict(self) | {"variance_target": None}
        causes = [f"{name} = {value!r}" for name, value, _ in target_conflicts(values, 1) if name != "max_rollouts"]
        causes += [f"the option {name}" for name in options_of_elimination(self.options)]
        if not causes:
            return "adaptive"
        problem = f"the adaptive rule does not work with {causes[0]}, so the policy is 'elimination'"
        warnings.warn(f"{problem}; name a policy to choose it yourself", stacklevel=3)
        return "elimination"

    def __copy__(self) -> Settings:
        return self

    def __reduce__(self) -> tuple[partial[Settings], tuple[()]]:
        """A copy leaves the same settings to their defaults."""
        return partial(type(self), **_given(self)), ()

    def check(self) -> None:
        budgets.check(self.budget)
        policy = self.make_policy()
        for name, value, expected in target_conflicts(msgspec.structs.asdict(self), self.budget.rollouts):
            cause = f"variance_target = {self.variance_target:g}" if self.variance_target else "policy = 'adaptive'"
            raise ValueError(f"{name} = {value!r} conflicts with {cause}; expected {expected}")
        design = self.capabilities.design
        if design not in policy.designs:
            raise ValueError(f"policy {self.policy!r} has no design {design!r}, only {', '.join(policy.designs)}")
        min_rollouts = 2 if self.coefficient == "rloo" and not self.capabilities.meets_target else 1
        if not min_rollouts <= self.min_rollouts <= self.budget.rollouts <= self.max_rollouts:
            raise ValueError(
                f"min_rollouts = {self.min_rollouts} (at least {min_rollouts} with {self.coefficient}), "
                f"budget.rollouts = "
                f"{self.budget.rollouts:g} and max_rollouts = {self.max_rollouts} must be in this order"
            )
        for name, value, low in (
            ("prompts_per_step", self.prompts_per_step, 1),
            ("max_attempts", self.max_attempts, 1),
            ("max_lag", self.max_lag, 0),
            ("rounds_ahead", self.rounds_ahead, 0),
            ("readmit_versions", self.readmit_versions, 1),
            ("change_point", self.change_point, 0),
            ("keep", self.keep, 2),
            ("max_tokens", self.max_tokens, 1),
            ("steps", self.steps, 1),
        ):
            if value is not None and not value >= low:
                raise ValueError(f"{name} = {value} must be at least {low}")
        for name, share in (("shadow_uniform", self.shadow_uniform), ("retire_alpha", self.retire_alpha)):
            if not 0 <= share < 1:
                raise ValueError(f"{name} = {share} must be from 0 to below 1")
        if not 0 <= self.dead_below < self.solved_above <= 1:
            raise ValueError(f"dead_below = {self.dead_below} and solved_above = {self.solved_above}: 0 to 1, in order")
        if not 0 < self.memory_versions[0] <= self.memory_versions[1]:
            raise ValueError(f"memory_versions = {self.memory_versions} must rise from above 0")
        if not all(0 < count < math.inf for count in self.prior):
            raise ValueError(f"prior = {self.prior} must be finite numbers above 0")
        if self.reward_range is not None and not self.reward_range[0] < self.reward_range[1]:
            raise ValueError(f"reward_range = {self.reward_range} must rise")
        if self.success_threshold is not None and not math.isfinite(self.success_threshold):
            raise ValueError(f"success_threshold = {self.success_threshold} must be a finite number")
        if self.estimates not in ("auto", "counts", "learned"):
            raise ValueError(f"estimates = {self.estimates!r} must be auto, counts or learned")
        if self.estimates == "learned" and (name := self._setting_of_counts()):
            raise ValueError(f'{name} = {getattr(self, name)} has no effect with estimates = "learned"')
        if self.carry_over and not self.max_lag:
            raise ValueError("carry_over = true has no effect with max_lag = 0; expected carry_over = false, or a lag")
        if not (self.variance_target or self.capabilities.meets_target):
            self._try(policy, design)

    @cached_property
    def capabilities(self) -> Capabilities:
        """Capabilities of the policy, in the design that these settings choose."""
        return self.capabilities_of(self.make_policy())

    def capabilities_of(self, policy: Policy) -> Capabilities:
        """Return what another policy does, in the design that these settings choose.

        Args:
            policy: The policy that stands in for the named one.
        """
        declared = policy.capabilities()
        if self.carry_over and declared.two_stage:
            raise ValueError(f"carry_over = true: policy {self.policy!r} waits for a batch's pilot; expected false")
        if self.variance_target:
            declared = replace(declared, design="sequential", learned_estimates=True, sets_prompt_count=False)
        return replace(declared, design=self.design or declared.design)

    @property
    def relative_target(self) -> float | None:
        """The variance to reach, relative to equal groups: `variance_target`, or that of the budget `Variance`."""
        capabilities = self.capabilities
        if isinstance(self.budget, Variance) and not (capabilities.counts_rollouts or capabilities.sets_prompt_count):
            return self.budget.relative
        return self.variance_target

    @property
    def reference_rollouts(self) -> float:
        """Size of the equal groups whose variance is the unit of a target. Their baseline needs two rollouts."""
        return max(self.budget.rollouts, 2.0)

    @property
    def control_rollouts(self) -> float:
        """Mean size of control groups: that of the budget, or that of equal groups which meet `relative_target`."""
        if not self.relative_target:
            return self.budget.rollouts
        size = budgets.uniform_size(self.budget.rollouts, self.relative_target, self.coefficient == "rloo")
        return min(max(size, self.min_rollouts), self.max_rollouts)

    @property
    def learns(self) -> bool:
        """True if the estimates are the learned ones."""
        if self.estimates != "auto":
            return self.estimates == "learned"
        return self.capabilities.learned_estimates and not self._setting_of_counts()

    def _setting_of_counts(self) -> str:
        """Return the name of a non-default setting that only applies to `estimates = "counts"`, or an empty string."""
        defaults = dict(zip(self.__struct_fields__, self.__struct_defaults__, strict=True))
        return next((name for name in OF_COUNTS if not np.array_equal(getattr(self, name), defaults[name])), "")

    def _try(self, policy: Policy, design: Design) -> None:
        """Plan a group for a dummy prompt, so that the policy raises its errors about the settings at once."""
        one, zero = np.ones(1), np.zeros(1, np.int64)
        a, b = self.prior
        view = PromptStats(
            prompts=zero,
            posterior=Posterior.of(a * one, b * one),
            grad_sq_norm_success=one,
            grad_sq_norm_failure=one,
            # No response length is known yet. This cost makes a budget in tokens pay for `rollouts`.
            cost=self.budget.tokens / self.budget.rollouts * one if isinstance(self.budget, Tokens) else one,
            weight=one,
            groups=zero,
            version=0,
            coefficient=self.coefficient,
            min_rollouts=self.min_rollouts,
            max_rollouts=self.max_rollouts,
            price_factor=1.0,
            rng=np.random.default_rng(0),
        )
        (policy.plan if design == "planned" else policy.plan_rounds)(view, self.budget)

    def succeeded(self, rewards: Floats, successes: ArrayLike | None = None) -> Bools:
        """Decide which rollouts are successes.

        Args:
            rewards: Rewards, of any shape.
            successes: A truth value for each reward, if they are known.

        Returns:
            `successes` if they are given, or else which rewards reach the threshold.

        Raises:
            ValueError: If `successes` does not have a truth value for each reward.
        """
        if successes is None:
            return rewards >= (SUCCESS_REWARD if self.success_threshold is None else self.success_threshold)
        stated = np.asarray(successes)
        if stated.shape != rewards.shape or not np.all(np.isin(stated, (0, 1)) | np.isnan(rewards)):
            raise ValueError(f"successes must be true or false, of the shape {rewards.shape}: one for each reward")
        return stated.astype(bool)

    def make_retirement(self) -> Retirement:
        return Retirement(self.retire_alpha, self.dead_below, self.solved_above, self.readmit_versions)

    def make_policy(self) -> Policy:
        return make_policy(self.policy, self.options)

    def make_estimates(self) -> Estimates:
        return Estimates(
            memory=self.memory_versions,
            prior=self.prior,
            learn_prior=self.learn_prior,
            change_point=self.change_point,
            max_tokens=self.max_tokens,
            learned=self.learns,
        )


def is_given(settings: Settings, name: str) -> bool:
    """Return False if the caller has left out `policy`, `budget`, `prompts_per_step`, `min_rollouts` or `max_rollouts`,
    so that a trainer may choose it. A value that equals the default counts as given."""
    return name not in settings.__dict__.get("defaults", ())


def _given(settings: Settings) -> dict[str, Any]:
    return {name: value for name, value in msgspec.structs.asdict(settings).items() if is_given(settings, name)}


def for_policy(settings: Settings, policy: Policy | None) -> Settings:
    """Return the settings for a policy that is given as an object. Those that name none lose the defaults of the
    adaptive rule, unless that is the object."""
    if policy is None or is_given(settings, "policy") or policy.capabilities().meets_target:
        return settings
    return Settings(policy="neyman", **_given(settings))


def policy_in_words(settings: Settings) -> str:
    """Return the policy for a message, with the options and the design that change what it does."""
    given = {**settings.options, **({"design": settings.design} if settings.design else {})}
    listed = ", ".join(f"{name} = {value!r}" for name, value in given.items())
    return f"policy {settings.policy!r}" + (f" with {listed}" if listed else "")


def has_one_round(settings: Settings) -> bool:
    """Return whether the first round of the sequential design takes the whole budget of a group."""
    capabilities, budget = settings.capabilities, settings.budget
    size = getattr(settings.make_policy(), "round_size", 0)
    has_target = capabilities.meets_target or settings.variance_target
    own = capabilities.own_rounds or capabilities.sets_prompt_count or has_target
    by_budget = capabilities.design == "sequential" and not own
    return by_budget and settings.coefficient == "rloo" and isinstance(budget, Rollouts) and size >= budget.rollouts


def needing_outcomes(settings: Settings) -> Iterator[str]:
    """Yield a sentence on each setting that has no effect where results come as arrays instead of one by one."""
    defaults = dict(zip(Settings.__struct_fields__, Settings.__struct_defaults__, strict=True))
    for name in ("truncated_last", "rounds_ahead", "on_close", "max_attempts"):
        if (value := getattr(settings, name)) != defaults[name]:
            yield f"{name} = {value!r} has no effect where rewards come as arrays; it is for OnlineAllocator"


def warn_without_outcomes(settings: Settings, stacklevel: int) -> None:
    for message in needing_outcomes(settings):
        warnings.warn(message, stacklevel=stacklevel)


def refuse_online_settings(settings: Settings) -> None:
    if settings.carry_over:
        raise ValueError("carry_over = true needs outcomes one by one: use OnlineAllocator or stream_batches")
    if settings.capabilities.meets_target and settings.design == "sequential":
        raise ValueError(
            "design = 'sequential' needs outcomes one by one: use OnlineAllocator or stream_batches, or leave it out"
        )
    if target := settings.variance_target:
        raise ValueError(
            f"variance_target = {target:g} needs outcomes one by one: use OnlineAllocator or stream_batches, or plan "
            f"with budget=Variance(rollouts={settings.budget.rollouts:g}, relative={target:g})"
        )
