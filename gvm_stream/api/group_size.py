"""Resolves the group size of a call with TRL's arguments, by which its batch of completions is divided."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

import msgspec

from gvm_stream.config import AllocationSection
from gvm_stream.config.allocation import GROUP
from gvm_stream.config.dotted_keys import dotted, nested
from gvm_stream.config.recipes import recipe_keys


class GroupOfCall(NamedTuple):
    mean: float
    """Expected number of rollouts of a prompt; 0 if a key is invalid."""
    varying: bool
    """Whether a variance target decides the sizes."""
    of_recipe: float | None = None
    """The recipe's own group size, if the call replaces it."""

    def describe(self, prompts: int) -> str:
        about = "about " * self.varying
        text = f"Batches plan for {about}{prompts * self.mean:.0f} completions, in groups of {about}{self.mean:.3g}."
        if self.of_recipe:
            text += f" rollouts_per_prompt={self.of_recipe:g} gives the recipe's own groups."
        return text


def stated_group(args: object, own: Mapping[str, object]) -> dict[str, object]:
    """Return `num_generations` of a `GRPOConfig`, unless `own` keys overrule it. The object cannot tell a given 8 from
    its default, so its value always counts as given."""
    size, most = getattr(args, "num_generations", None), own.get("allocation.max_rollouts")
    if not isinstance(size, int) or GROUP in own or (isinstance(most, int) and most < size):
        return {}
    return {"num_generations": size}


def planned_group(given: Mapping[str, Any]) -> GroupOfCall:
    """Return the groups of a run with these keys, whose values need not be valid."""
    recipe = recipe_keys(dotted(nested(given)))
    keys = {**recipe, **given}
    names = ("rollouts_per_prompt", "min_rollouts", "variance_target")
    sizes = {name: keys[key] for name in names if (key := f"allocation.{name}") in keys}
    try:
        allocation = msgspec.convert(msgspec.to_builtins(sizes, enc_hook=float), AllocationSection)
    except (TypeError, ValueError):
        return GroupOfCall(0, False)
    size = allocation.rollouts_per_prompt
    of_recipe = None if recipe.get(GROUP) == size else recipe.get(GROUP)
    return GroupOfCall(allocation.usual_group, bool(allocation.variance_target), of_recipe)
