"""Rules about [allocation]. Those that hold without a run, too, come from the allocator library."""

from __future__ import annotations

from collections.abc import Iterator

import msgspec

from gvm_stream.allocator.budget import TARGET_RANGE
from gvm_stream.allocator.conflicts import target_conflicts
from gvm_stream.config import Config
from gvm_stream.config.allocation import TARGET
from gvm_stream.config.allocator_settings import allocator_settings
from gvm_stream.config.recipes import ADAPTING_RECIPES, RECIPES

UNBIASED = ("seq_sum", "seq_const")
"""The aggregates in which neither the size of a group nor the length of a response changes its weight."""


def ranges(config: Config) -> Iterator[str]:
    a = config.allocation
    if not a.min_rollouts <= a.rollouts_per_prompt <= a.max_rollouts:
        yield (
            f"allocation.rollouts_per_prompt = {a.rollouts_per_prompt:g} must lie between "
            f"allocation.min_rollouts = {a.min_rollouts} and allocation.max_rollouts = {a.max_rollouts}"
        )
    if min(a.prior) <= 0:
        yield f"allocation.prior = {list(a.prior)} must hold two numbers above 0"


def variance_target(config: Config) -> Iterator[str]:
    """The target must be in range, and no key may conflict with it or with the adaptive rule."""
    target, (low, high) = config.allocation.variance_target, TARGET_RANGE
    if target and not low <= target <= high:
        yield f"{TARGET} = {target:g} must be from {low:g} to {high:g}, or 0 for no target"
    for key, value, expected in _conflicts(config) if config.allocation.has_target else ():
        shown = msgspec.json.encode(value).decode()
        cause = f"{TARGET} = {target:g}" if target else 'allocation.policy = "adaptive"'
        yield f"{key} = {shown} conflicts with {cause}; expected {expected}"


def _conflicts(config: Config) -> Iterator[tuple[str, object, str]]:
    """Yield the key, its value and what is expected."""
    allocation, learner = config.allocation, config.learner
    recipe = config.run.recipe
    if allocation.variance_target and recipe in RECIPES and recipe not in ADAPTING_RECIPES:
        yield "run.recipe", recipe, '"recommended" or "rloo", which leave the group sizes to the target'
    for name, value, expected in target_conflicts(msgspec.structs.asdict(allocation), allocation.rollouts_per_prompt):
        yield f"allocation.{name}", value, expected
    if learner.advantage != "allocated":
        other = "" if allocation.variance_target else ', or another policy, such as "uniform"'
        yield "learner.advantage", learner.advantage, f'"allocated", which corrects for the stopping{other}'
    if not allocation.variance_target:
        return
    if (failed := learner.advantage_options.get("failed", 1)) != 1:
        yield "learner.advantage_options.failed", failed, "1, which keeps the gradient unbiased"
    if learner.aggregate not in UNBIASED:
        yield "learner.aggregate", learner.aggregate, '"seq_sum" or "seq_const", which keep the gradient unbiased'
    if learner.loss == "distill_top_k":
        yield "learner.loss", learner.loss, "a loss that reads rewards"


def policy(config: Config, max_cost: int | None) -> Iterator[str]:
    """The allocator library must accept its settings, and the policy must fit the other keys."""
    a, advantage = config.allocation, config.learner.advantage
    try:
        settings = allocator_settings(a, max_tokens=max_cost, steps=config.run.steps)
    except ValueError as error:
        yield f"[allocation]: {error}"
        return
    shares = any(own.share for own in config.data.train_sets.values())
    if shares and settings.capabilities.picks_prompts:
        yield f'allocation.policy = "{a.policy}" chooses the prompts itself, so data.train_sets can have no share'
    for key in config.data.feature_keys:
        given = f"data.{key} = {msgspec.json.encode(getattr(config.data, key)).decode()} has no effect"
        if not settings.learns:
            yield f'{given} on plain counts: set allocation.estimates = "learned"'
        if config.environment.id and key != "estimates":
            yield f"{given} with environment.id, whose tasks have no columns"
    if (settings.capabilities.design != "planned" or a.keep) and advantage != "allocated":
        yield (
            f'learner.advantage = "{advantage}" must be "allocated" when allocation.policy = "{a.policy}" stops '
            "adaptively, or with allocation.keep: only the allocator knows the coefficients"
        )


def coefficient(config: Config, *, single: bool) -> Iterator[str]:
    """The allocation must be planned for the advantage in use. `single` says that it takes groups of one."""
    a, advantage = config.allocation, config.learner.advantage
    alone = a.coefficient == "reinforce" and single
    if (advantage == "raft") != (a.coefficient in ("raft", "reinforce")) and advantage != "allocated" and not alone:
        yield (
            f'learner.advantage = "{advantage}" is incompatible with allocation.coefficient = "{a.coefficient}": '
            "the numbers of rollouts are planned for the estimator in use"
        )


def variance_budget(config: Config) -> Iterator[str]:
    """The budget `variance` should plan for the gradient that the learner computes."""
    allocation, aggregate = config.allocation, config.learner.aggregate
    if allocation.budget == "variance" and allocation.coefficient == "rloo" and aggregate not in UNBIASED:
        yield (
            f'allocation.budget = "variance" plans the variance of "seq_sum", but learner.aggregate = "{aggregate}" '
            f"weights rollouts otherwise; {TARGET} sets all related keys"
        )
