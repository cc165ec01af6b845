"""The keys that follow from `allocation.variance_target`, and those that conflict with it."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any

import msgspec

from gvm_stream.config import elimination_recipe, recommended
from gvm_stream.config.allocation import TARGET, AllocationSection

if TYPE_CHECKING:
    from gvm_stream.config import Config

UNBIASED = ("seq_sum", "seq_const")
"""The aggregates in which neither the size of a group nor the length of a response changes its weight."""
ADAPTING_RECIPES = (*recommended.NAMES, elimination_recipe.NAME, "single", "rloo")
"""The recipes that take a target. The others would no longer be the methods that they are named for."""


def under_target(recipe: dict[str, Any], given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the keys of a recipe without those that a target needs at their defaults."""
    if (
        not given.get(TARGET)
        or given["run.recipe"] not in ADAPTING_RECIPES
        or recipe["allocation.policy"] == "adaptive"
    ):
        return recipe
    selects = given.get("allocation.policy") == "elimination"
    selection = () if selects else ("allocation.policy", "allocation.options", "allocation.cost")
    replaced = ["learner.advantage", "learner.advantage_options", "learner.aggregate", *selection]
    if recipe["allocation.coefficient"] != "rloo":
        replaced += "allocation.coefficient", "allocation.rollouts_per_prompt", "allocation.min_rollouts"
    return {key: value for key, value in recipe.items() if key not in replaced}


def target_keys(keys: Mapping[str, Any]) -> dict[str, Any]:
    """Return the bounds on group sizes that go with these keys, whose values need not be valid."""
    target, least = (
        keys.get(TARGET),
        {"allocation.min_rollouts": 1} if keys.get("allocation.policy") == "adaptive" else {},
    )
    rollouts = keys.get("allocation.rollouts_per_prompt", AllocationSection().rollouts_per_prompt)
    if not (target and isinstance(target, int | float) and isinstance(rollouts, int | float)):
        return least
    from gvm_stream.allocator.budget import TARGET_RANGE, max_rollouts_for  # imports numpy

    valid = target >= TARGET_RANGE[0] and 0 < rollouts < 2**63
    return least | ({"allocation.max_rollouts": max_rollouts_for(rollouts, target)} if valid else {})


def check_target(config: Config) -> None:
    """Raise ValueError for a target out of range, and for the first key that conflicts with it."""
    from gvm_stream.allocator.budget import TARGET_RANGE

    target, (low, high) = config.allocation.variance_target, TARGET_RANGE
    if target and not low <= target <= high:
        raise ValueError(f"{TARGET} = {target:g} must be from {low:g} to {high:g}, or 0 for no target")
    for key, value, expected in _conflicts(config) if config.allocation.has_target else ():
        shown = msgspec.json.encode(value).decode()
        cause = f"{TARGET} = {target:g}" if target else 'allocation.policy = "adaptive"'
        raise ValueError(f"{key} = {shown} conflicts with {cause}; expected {expected}")


def _conflicts(config: Config) -> Iterator[tuple[str, object, str]]:
    from gvm_stream.allocator.conflicts import target_conflicts
    from gvm_stream.config.recipes import RECIPES

    allocation, learner = config.allocation, config.learner
    recipe = config.run.recipe
    if allocation.variance_target and recipe in RECIPES and recipe not in ADAPTING_RECIPES:
        yield "run.recipe", recipe, '"recommended" or "rloo", which leave the group sizes to the target'
    for name, value, expected in target_conflicts(msgspec.structs.asdict(allocation), allocation.rollouts_per_prompt):
        yield f"allocation.{name}", value, expected
    if learner.advantage != "allocated":
        other = ', or another policy, such as "uniform"' * (not allocation.variance_target)
        yield "learner.advantage", learner.advantage, f'"allocated", which corrects for the stopping{other}'
    if not allocation.variance_target:
        return
    if (failed := learner.advantage_options.get("failed", 1)) != 1:
        yield "learner.advantage_options.failed", failed, "1, which keeps the gradient unbiased"
    if learner.aggregate not in UNBIASED:
        yield "learner.aggregate", learner.aggregate, '"seq_sum" or "seq_const", which keep the gradient unbiased'
    if learner.loss == "distill_top_k":
        yield "learner.loss", learner.loss, "a loss that reads rewards"


def budget_warnings(config: Config) -> Iterator[str]:
    """Yield a sentence if the budget `variance` plans for another gradient than the learner computes."""
    allocation, aggregate = config.allocation, config.learner.aggregate
    if allocation.budget == "variance" and allocation.coefficient == "rloo" and aggregate not in UNBIASED:
        yield (
            f'allocation.budget = "variance" plans the variance of "seq_sum", but learner.aggregate = "{aggregate}" '
            f"weights rollouts otherwise; {TARGET} sets all related keys"
        )
