"""The interface of a policy: a value per prompt, a plan made from them and, in adaptive designs, a stopping rule.

A policy of your own subclasses `Policy`, usually with only `values`, and is named as `module:Class` or
registered by `register`:

    class Mine(Policy, frozen=True, kw_only=True):
        exponent: float = 0.5                                  # a hyper-parameter, checked on construction

        def values(self, view: PromptStats) -> Floats:
            return view.variance() ** self.exponent

Everything that a policy sees (`PromptStats`) comes from earlier groups, so the leave-one-out gradient of every prompt
is unbiased whatever the policy plans.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Any, ClassVar, Literal, TypeVar

import msgspec
import numpy as np

from gvm_stream.allocator.arrays import Bools, Floats, Ints
from gvm_stream.allocator.budget import AnyBudget, Rollouts
from gvm_stream.allocator.coefficients import success_mask
from gvm_stream.allocator.costs import TimeModel
from gvm_stream.allocator.policies.apportionment import Plan, allocate
from gvm_stream.allocator.policies.stopping_rule import StoppingRule
from gvm_stream.allocator.statistics.grades import Grades
from gvm_stream.allocator.statistics.posterior import Posterior
from gvm_stream.allocator.statistics.values import raft_variance, reinforce_variance, rloo_variance
from gvm_stream.common.user_code import import_class

Design = Literal["planned", "sequential", "reference"]
"""The sampling design. `planned`: group sizes are fixed before the first rollout. `sequential`: rounds
under a rule on the counts, with coefficients that are exact under it. `reference`: exactly as a method was published,
whatever it does to the objective."""

Coefficient = Literal["rloo", "raft", "reinforce"]
"""The gradient estimator of a prompt. `rloo` estimates the gradient of p with a leave-one-out baseline. `raft`
estimates that of log p by the mean over accepted rollouts (0 if there is none). `reinforce` estimates that of p from
accepted rollouts without a baseline, so that one rollout is enough."""

MIN_WITHIN = 0.01
"""Variance of graded rewards within successes or failures from which a group is expected to have a signal."""


@dataclass(frozen=True, slots=True)
class PromptStats:
    """Estimates for the B prompts of a batch, from earlier groups. Arrays are [B]."""

    prompts: Ints
    """Positions of the prompts."""
    posterior: Posterior
    """Posterior of the pass rates."""
    grad_sq_norm_success: Floats
    """Expected ||grad log pi||^2 of an accepted rollout; `grad_sq_norm_failure` is that of a rejected one."""
    grad_sq_norm_failure: Floats
    cost: Floats
    """Expected tokens of a rollout."""
    weight: Floats
    """Weight of the prompt in the objective, from earlier groups only."""
    groups: Ints
    """Number of earlier groups."""
    version: int
    coefficient: Coefficient
    min_rollouts: int
    max_rollouts: int
    """Upper bound on the rollouts of a group; `min_rollouts` is the lower one."""
    price_factor: float
    """Sequential design: the factor on the planned price that meets the budget, learned from earlier steps."""
    rng: np.random.Generator
    group_cost: Floats = field(default_factory=lambda: np.zeros(1))
    """Fixed cost of a group in tokens, before its first rollout; [1] if it is the same for all prompts."""
    entropy: Floats = field(default_factory=lambda: np.full(1, np.nan))
    """Mean entropy of the policy in the responses, in nats per token; NaN where it is not known, [1] if nowhere."""
    step: int = 0
    """Number of the training batch, from 0."""
    steps: int | None = None
    """Number of training batches of the run; None if it has no end."""
    grades: Grades | None = None
    """Variance of graded rewards; None if rewards are binary or the estimator has no baseline."""
    prompt_tokens: Floats = field(default_factory=lambda: np.zeros(1))
    """Number of prompt tokens that other prompts do not share; [1] if it is the same for all prompts."""
    time: TimeModel | None = None
    """None unless costs in seconds were given."""
    prior: Posterior | None = None
    """Distribution of the pass rates without the prompts' own outcomes; None if the policy does not need it."""

    def group_seconds(self, rollouts: int) -> Floats:
        """Return the expected seconds [B] of a group of each prompt; without `time`, its expected tokens.

        Args:
            rollouts: Size of the group.
        """
        if self.time is None:
            return self.group_cost + rollouts * self.cost
        failures = self.posterior.moment(0, 1) - self.posterior.moment(0, rollouts)
        if self.grades is not None:  # about half of the graded rewards are below the baseline
            failures = np.where(self.grades.within > MIN_WITHIN, 0.5, failures)
        return self.time.seconds(self.prompt_tokens, rollouts, self.cost, self.signal_probability(rollouts), failures)

    def signal_probability(self, rollouts: int) -> Floats:
        """Return the probability [B] that a group of each prompt has a coefficient other than zero.

        Unexpected groups of equal rewards do not count here. With them, `choose_size` takes groups of twice the size,
        which learn less from the same tokens.

        Args:
            rollouts: Size of the group.
        """
        binary = 1 - self.posterior.moment(0, rollouts) - self.offset * self.posterior.moment(rollouts, 0)
        return binary if self.grades is None else np.where(self.grades.within > MIN_WITHIN, 1.0, binary)

    def reward_variance(self) -> Floats:
        """Return the expected variance of the reward, in a unit in which it is E[p(1-p)] for rewards of two values."""
        between = self.posterior.reward_variance()
        return between if self.grades is None else self.grades.gap * between + self.grades.within

    def variance(self, alpha: float = 1e-3) -> Floats:
        """Return w^2 E[V], the posterior mean of the estimator's variance per rollout, [B].

        Args:
            alpha: Damping of the variance of `raft`.
        """
        if self.coefficient == "raft":
            v = raft_variance(self.posterior, self.grad_sq_norm_success, alpha)
        elif self.coefficient == "reinforce":
            v = reinforce_variance(self.posterior, self.grad_sq_norm_success)
        else:
            v = rloo_variance(self.posterior, self.grad_sq_norm_success, self.grad_sq_norm_failure)
            if self.grades is not None:
                p = self.posterior.mean()
                v = self.grades.gap * v + self.grades.within * (
                    p * self.grad_sq_norm_success + (1 - p) * self.grad_sq_norm_failure
                )
        return self.weight**2 * v

    def take(self, indices: Ints) -> PromptStats:
        """Return the statistics of some of the prompts.

        Args:
            indices: Their indices in the arrays of this object.
        """
        rows = ("prompts", "grad_sq_norm_success", "grad_sq_norm_failure", "cost", "weight", "groups")
        taken = {name: getattr(self, name)[indices] for name in rows}
        for name in ("group_cost", "entropy", "prompt_tokens"):
            taken[name] = np.broadcast_to(getattr(self, name), len(self.prompts))[indices]
        grades = self.grades and Grades(self.grades.gap[indices], self.grades.within[indices])
        prior = self.prior and self.prior.take(indices)
        return replace(self, posterior=self.posterior.take(indices), prior=prior, grades=grades, **taken)

    def charged(self, budget: AnyBudget) -> Floats:
        """Return the cost [B] charged for a rollout, in tokens.

        Args:
            budget: The budget. If it is in rollouts, the cost is the same for all prompts.
        """
        return np.full_like(self.cost, self.cost.mean()) if isinstance(budget, Rollouts) else self.cost

    @property
    def offset(self) -> int:
        """The variance of a prompt with n rollouts is V / (n - offset). The offset is 1 with a baseline, which costs a
        degree of freedom, and 0 without."""
        return 1 if self.coefficient == "rloo" else 0


@dataclass(frozen=True)
class Outcomes:
    """The scored rollouts of a group in launch order. Arrays are [n]."""

    rewards: Floats
    tokens: Ints
    rule: StoppingRule | None
    """The stopping rule of the group, if it has one."""
    successes: Bools | None = None

    @property
    def accepted(self) -> Bools:
        return success_mask(self.rewards, self.successes)


@dataclass(frozen=True, kw_only=True)
class Capabilities:
    """Features of a policy besides planning group sizes. Front ends read this, never the policy's name or class.

    Example:

    ```python
    from gvm_stream.allocator import Settings

    assert Settings(policy="elimination").capabilities.draws_prompts
    ```

    Args:
        design: The design in use: the policy's default, unless `Settings.design` names another.
        picks_prompts: `select` picks the prompts of a batch from the whole pool.
        draws_prompts: Prompts are drawn from candidates with their own sampling probabilities. Only for `adaptive` and
            subclasses of `Elimination`.
        curriculum: The draw has no importance weights, so it changes the objective, and its gain is measured in signal.
        sets_prompt_count: `prompts_of_step` decides how many prompts share a batch.
        two_stage: `second_stage` plans further rollouts after a pilot.
        refills: `refill` replaces finished groups by those of other prompts.
        equal_sizes: All groups of a batch have the same size.
        is_control: The policy is uniform allocation itself, so it needs no control groups.
        counts_rollouts: Of any budget, only the number of rollouts is read.
        own_rounds: The policy's options set its rounds, in every design and whatever the budget is.
        needs_entropies: Prompts are ranked by the entropies of their responses.
        uses_costs: `PromptStats.time` takes the place of tokens where it is given.
        learned_estimates: `estimates = "auto"` means the learned estimates.
        min_signal_groups: A batch that ends with fewer groups with signal draws further prompts.
        max_draws: Greatest number of times that a batch draws its prompts for that, each with the whole budget.
        meets_target: Every batch has a variance target, given or not. Only for `adaptive`.
    """

    design: Design = "planned"
    picks_prompts: bool = False
    draws_prompts: bool = False
    curriculum: bool = False
    sets_prompt_count: bool = False
    two_stage: bool = False
    refills: bool = False
    equal_sizes: bool = False
    is_control: bool = False
    counts_rollouts: bool = False
    own_rounds: bool = False
    needs_entropies: bool = False
    uses_costs: bool = False
    learned_estimates: bool = False
    min_signal_groups: int = 0
    max_draws: int = 1
    meets_target: bool = False

    @property
    def changes_plan(self) -> bool:
        """True if outcomes of a batch change the plan of that same batch."""
        return self.changes_groups or self.max_draws > 1

    @property
    def changes_groups(self) -> bool:
        """True if outcomes of a group decide on its size, or on whether it is kept."""
        return self.design != "planned" or self.two_stage or self.refills


class Policy(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Base class of allocation policies. The fields are hyper-parameters. Override the methods that differ.

    Example:

    ```python
    from gvm_stream.allocator import OnlineAllocator, Policy, Settings

    class Tempered(Policy, frozen=True, kw_only=True):
        exponent: float = 0.5

        def values(self, view):
            return view.variance() ** self.exponent

    allocator = OnlineAllocator(Settings(), seed=0, policy=Tempered(exponent=0.25))
    allocator.add(["a", "b"])
    items = allocator.ask(slots=16, version=0)
    ```

    Most policies need only `values`. `Settings.policy` names a policy as `module:Class`, or by the name that `register`
    has given it.
    """

    designs: ClassVar[tuple[Design, ...]] = ("planned",)
    """Designs in which the policy can be used, the default first."""

    def capabilities(self) -> Capabilities:
        """Return what the policy does, inferred from the methods that its class overrides. A subclass declares more
        with `dataclasses.replace(super().capabilities(), ...)`. A wrapper has the capabilities of `unwrapped()`, except
        those that need a method which the wrapper does not forward."""

        def overrides(method: str) -> bool:
            return getattr(type(self), method) is not getattr(Policy, method)

        inner = self.unwrapped()
        return replace(
            Capabilities(picks_prompts=overrides("select")) if inner is self else inner.capabilities(),
            design=self.designs[0],
            sets_prompt_count=overrides("prompts_of_step"),
            two_stage=overrides("second_stage"),
            refills=overrides("refill"),
            is_control=False,
            learned_estimates=False,
        )

    def values(self, view: PromptStats) -> Floats:
        """Say how much each prompt needs rollouts. `plan` minimises the sum of value / (n - offset) over the prompts.

        Args:
            view: Estimates for the B prompts of the batch.

        Returns:
            The values [B], finite and at least 0. With n rollouts a prompt has the variance value / (n - offset).
        """
        raise NotImplementedError

    def plan(self, view: PromptStats, budget: AnyBudget) -> Plan:
        """Return the rollouts of every prompt, before the first one is launched.

        Args:
            view: Estimates for the B prompts of the batch.
            budget: The budget per prompt.
        """
        return allocate(
            self.values(view),
            view.cost,
            budget,
            min_rollouts=view.min_rollouts,
            max_rollouts=view.max_rollouts,
            offset=view.offset,
        )

    def plan_rounds(self, view: PromptStats, budget: AnyBudget) -> Plan:
        """Return the plan for the sequential and reference designs: a first round, and a rule for each prompt.

        Args:
            view: Estimates for the B prompts of the batch.
            budget: The budget per prompt.
        """
        raise NotImplementedError

    def second_stage(self, view: PromptStats, pilot: tuple[Outcomes, ...], budget: AnyBudget) -> Ints | None:
        """Plan further rollouts once the planned ones of all prompts of the step have ended.

        Args:
            view: Estimates for the B prompts of the batch.
            pilot: Each prompt's outcomes in the first stage. They are not trained on if there is a second stage.
            budget: The budget per prompt.

        Returns:
            The numbers of further rollouts [B], or None if there is no second stage.
        """
        return None

    def between_prompts(self, view: PromptStats) -> Floats:
        """Return the variance [B] that a prompt leaves in the mean over prompts whatever its number of rollouts,
        because prompts are chosen at random. It matters to policies that decide how many prompts share a step.

        Args:
            view: Estimates for the B prompts of the batch.
        """
        return np.zeros(len(view.prompts))

    def prompts_of_step(self, view: PromptStats, budget: AnyBudget, prompts: int) -> tuple[int, AnyBudget]:
        """Decide how many prompts like these should share a step.

        Args:
            view: Estimates for typical prompts.
            budget: The budget per prompt.
            prompts: The step has the budget of this many prompts.

        Returns:
            The number of prompts, and the budget of each.
        """
        return prompts, budget

    def select(self, view: PromptStats, count: int) -> Ints | None:
        """Choose the prompts of a batch.

        Args:
            view: Estimates for all prompts.
            count: Number of prompts to choose.

        Returns:
            The positions of the prompts to sample, or None for the order of the epoch.
        """
        return None

    def objective_factors(self, posterior: Posterior) -> Floats | float:
        """Return factors [B] on the weights that the prompts have in the objective.

        Args:
            posterior: Posterior of the pass rates of B prompts.
        """
        return 1.0

    def unwrapped(self) -> Policy:
        """Return the policy that chooses and weights the prompts: another one if this one only adjusts its plans."""
        return self

    def refill(self, outcomes: Outcomes, tried: int) -> bool:
        """Return True if a group should be dropped and another prompt sampled in its place.

        Args:
            outcomes: The scored rollouts of the group.
            tried: Number of groups that were dropped for this place so far.
        """
        return False

    def coefficients(self, outcomes: Outcomes) -> Floats | None:
        """Weight the rollouts of a group in a reference design.

        Args:
            outcomes: The n scored rollouts of the group.

        Returns:
            The coefficient of each rollout's grad log pi, [n], or None for those of the design.
        """
        return None


POLICIES: dict[str, type[Policy]] = {}
"""Policies by name; `register` adds to them."""

P = TypeVar("P", bound=type[Policy])


def register(name: str) -> Callable[[P], P]:
    """Make a policy known by a name.

    Example:

    ```python
    from gvm_stream.allocator import Policy, Settings, register

    @register("hard_first")
    class HardFirst(Policy, frozen=True, kw_only=True):
        def values(self, view):
            return 1 - view.posterior.mean()

    settings = Settings(policy="hard_first")
    ```

    Args:
        name: The name for `Settings.policy`.

    Returns:
        A class decorator, which raises ValueError if the name is taken.
    """

    def add(policy: P) -> P:
        if name in POLICIES:
            raise ValueError(f"there is a policy {name!r} already")
        POLICIES[name] = policy
        return policy

    return add


def make_policy(name: str, options: dict[str, Any]) -> Policy:
    """Return the policy `name`, or that at `module:Class`, with these hyper-parameters. Raise ValueError for an unknown
    name, key or a bad value."""
    if ":" not in name and name not in POLICIES:
        known = ", ".join(sorted(POLICIES))
        raise ValueError(f'policy {name!r} is unknown; there are {known}, or your own as "module:Class"')
    options = {key: value.item() if isinstance(value, np.generic) else value for key, value in options.items()}
    try:
        return msgspec.convert(options, POLICIES.get(name) or import_class("policy", name, Policy))
    except msgspec.ValidationError as error:
        text, _, where = str(error).partition(" - at `$.")
        key = where.rstrip("`")
        given = f" for {key} = {options[key]!r:.60}" if key in options else f" for {key}" * bool(key)
        raise ValueError(f"options of policy {name!r}: {text}{given}") from error
