"""The default recipe: the adaptive rule and its loss, and what changes in it if a given key needs that.

The values of `given` keys need not be valid.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from gvm_stream.config import elimination_recipe
from gvm_stream.config.allocation import GROUP, LARGER_GROUP, OPTIONS, TARGET, AllocationSection
from gvm_stream.config.learner import LearnerSection

NAME = "recommended"
DESCRIPTION = (
    "selected prompts, each sampled until its variance target is met, with a baseline from its estimated pass rate"
)
_ALLOCATION, _LEARNER = AllocationSection(), LearnerSection()
KEYS: dict[str, Any] = {
    "allocation.policy": _ALLOCATION.policy,
    OPTIONS: {"keep_size": False},  # so that a printed configuration, which has every size, means the same
    "allocation.coefficient": _ALLOCATION.coefficient,
    GROUP: _ALLOCATION.rollouts_per_prompt,
    "learner.advantage": _LEARNER.advantage,
    "learner.loss": _LEARNER.loss,
    "learner.aggregate": _LEARNER.aggregate,
    "learner.mini_batches": _LEARNER.mini_batches,
    "learner.max_grad_norm": _LEARNER.max_grad_norm,  # summed over tokens, usual norms are far above 1
}
"""The recipe has the defaults of the keys."""
_WITH_RULE: dict[str, tuple[object, ...]] = {
    "learner.advantage": ("allocated",),
    "allocation.coefficient": ("rloo",),
    "allocation.design": ("auto", "planned", "sequential"),
    "allocation.budget": ("rollouts",),
    "allocation.cost": ("tokens",),
    "allocation.keep": (0,),
    "allocation.rounds_ahead": (0,),
}
"""The values of these keys that the adaptive rule works with."""
_BY_OPTIONS = {"learner.loss": ("pg", {"weights", "cap"}), "learner.advantage": ("posterior", {"replay", "threshold"})}
"""The loss and the advantage that are meant if one of their own options is given."""


def fitted(given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the keys of the recipe as they go with the `given` ones."""
    keys = dict(KEYS)
    for key, (name, own_options) in _BY_OPTIONS.items():
        if isinstance(options := given.get(f"{key}_options"), dict) and options.keys() & own_options:
            keys[key] = name
    given = {"learner.advantage": keys["learner.advantage"], **given}
    keys |= _without_rule(given) if _needs_other_policy(given) else _with_rule(given)
    if "learner.mini_batches" not in given and given.get("learner.lr", "auto") == "auto":
        keys["learner.merge_mini_batches"] = True  # a given rate was tuned for a number of steps
    return keys


def departure(values: Mapping[str, Any]) -> str:
    """Return what a run with these dotted keys has in place of the default rule and why, or an empty string."""
    if values.get("run.recipe") != NAME or values["allocation.policy"] == "adaptive":
        return ""
    causes = _keys_against_rule(values)
    chosen = ("allocation.policy", "allocation.coefficient", GROUP)

    def listed(keys: list[str]) -> str:
        return ", ".join(f"{key} = {json.dumps(values[key])}" for key in keys)

    others = listed([key for key in chosen if values.get(key, KEYS[key]) != KEYS[key] and key not in causes])
    cause = f", which does not work with {listed(causes)}" if causes else ""
    return f"{others} in place of the adaptive rule{cause}"


def _keys_against_rule(given: Mapping[str, Any]) -> list[str]:
    return [key for key, values in _WITH_RULE.items() if given.get(key, values[0]) not in values]


def _needs_other_policy(given: Mapping[str, Any]) -> bool:
    """If the keys name the rule or one of its own options, a key against it is refused later."""
    options = found if isinstance(found := given.get(OPTIONS), dict) else {}
    if "allocation.policy" in given:
        return bool(given["allocation.policy"] != "adaptive")
    if not options:
        return bool(_keys_against_rule(given))
    from gvm_stream.allocator.conflicts import options_of_elimination  # imports numpy

    of_rule = options.keys() & {"curriculum", "training_cost"}
    return not of_rule and bool(options_of_elimination(options) or _keys_against_rule(given))


def _with_rule(given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the keys that keep a given group size, or the unit of a given target."""
    if given.get(TARGET):
        return {GROUP: LARGER_GROUP}
    if GROUP in given:
        return {OPTIONS: {"keep_size": True}}
    if given.get("allocation.max_rollouts") == 1:
        return {GROUP: 1}
    least = given.get("allocation.min_rollouts")
    return {GROUP: max(least, LARGER_GROUP)} if isinstance(least, int) and least > 2 else {}


def _without_rule(given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the keys of [allocation] for selected prompts in groups of a planned size."""
    needed = {"allocation.coefficient": "raft"} if given.get("learner.advantage") == "raft" else {}
    planned = elimination_recipe.fitted({**needed, **given}) | needed
    keys = {key: value for key, value in planned.items() if key.startswith("allocation.")}
    if isinstance(least := given.get("allocation.min_rollouts"), int):
        keys[GROUP] = max(keys[GROUP], least)
    if isinstance(most := given.get("allocation.max_rollouts"), int):
        keys[GROUP] = max(min(keys[GROUP], most), 1)
    return keys
