"""Recipes: the keys of a method under one name, `run.recipe`. Keys that are given explicitly win.

A recipe sets no paths, devices, learning rates or sizes of batches, which depend on the model and the machine. All keys
here are dotted, and a table of options is one value.
"""

from __future__ import annotations

import difflib
import math
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from gvm_stream.config import AllocationSection, SamplingSection, elimination_recipe, recommended
from gvm_stream.config.allocation import TARGET
from gvm_stream.errors import ConfigError


class Recipe(NamedTuple):
    description: str
    keys: Mapping[str, Any]
    fitted: Callable[[Mapping[str, Any]], dict[str, Any]] | None = None
    """Returns the keys as they go with the given ones, if that changes them."""


PLAIN = {
    "allocation.policy": "neyman",
    "allocation.rollouts_per_prompt": 8.0,
    "allocation.min_rollouts": 2,
    "learner.loss": "pg",
    "learner.mini_batches": 1,
    "learner.merge_mini_batches": False,
    "learner.max_grad_norm": 1.0,
}
"""Values of the keys that a recipe leaves open. Their defaults are tuned for the default recipe, and would turn a
published method into another one."""
_RAFT_PP = {
    "allocation.coefficient": "raft",
    "allocation.min_rollouts": 1,
    "learner.advantage": "raft",
    "learner.loss": "ppo_clip",
    "learner.aggregate": "token_mean",
    "learner.kl_coefficient": 1e-3,
    "learner.kl_estimator": "k3",
}
_ONE_ROLLOUT = {
    "allocation.coefficient": "reinforce",
    "allocation.rollouts_per_prompt": 1,
    "allocation.min_rollouts": 1,
}
_SMALL_STEPS = {"learner.aggregate": "token_mean", "learner.mini_batches": 8}

DEFAULT_RECIPE = recommended.NAME
RECIPES = {
    recommended.NAME: Recipe(recommended.DESCRIPTION, recommended.KEYS, recommended.fitted),
    elimination_recipe.NAME: Recipe(elimination_recipe.DESCRIPTION, elimination_recipe.KEYS, elimination_recipe.fitted),
    "single": Recipe(
        "one rollout per prompt, few for solved and hopeless prompts, and many small steps on the accepted ones",
        {
            "allocation.policy": "elimination",
            **_ONE_ROLLOUT,
            "learner.advantage": "allocated",
            "learner.loss": "pg",
            **_SMALL_STEPS,
        },
    ),
    "gvm_raft_pp": Recipe(
        "GVM-RAFT++ (arXiv 2505.02391): RAFT++ with the rollouts allocated for the least variance, without a pilot",
        {
            "allocation.policy": "gvm",
            "allocation.options": {"alpha": 1e-3, "beta": 2.0},
            "allocation.rollouts_per_prompt": 8,
            **_RAFT_PP,
            "learner.loss_options": {"low": 0.2, "high": 0.4},
        },
    ),
    "reinforce_ada": Recipe(
        "Reinforce-Ada (arXiv 2510.04996): rounds of eight rollouts until there are two right and two wrong ones",
        {
            "allocation.policy": "reinforce_ada_balance",
            "allocation.shadow_uniform": 0.0,
            "allocation.coefficient": "rloo",
            "learner.advantage": "allocated",
            "learner.loss": "ppo_clip",
            "learner.loss_options": {"low": 0.2, "high": 0.28, "dual": 10.0},
            "learner.aggregate": "token_mean",
        },
    ),
    "raft_pp": Recipe(
        "RAFT++ (arXiv 2504.11343): groups of four, and a clipped loss on the accepted rollouts",
        {
            "allocation.policy": "uniform",
            "allocation.rollouts_per_prompt": 4,
            **_RAFT_PP,
            "learner.loss_options": {"low": 0.2, "high": 0.28},
        },
    ),
    "grpo": Recipe(
        "GRPO (arXiv 2402.03300): groups of eight with standardised rewards, a clipped loss and a KL penalty",
        {
            "allocation.policy": "uniform",
            "allocation.coefficient": "rloo",
            "allocation.rollouts_per_prompt": 8,
            "learner.advantage": "grpo",
            "learner.loss": "ppo_clip",
            "learner.loss_options": {"low": 0.2, "high": 0.2},
            "learner.aggregate": "seq_mean",
            "learner.kl_coefficient": 0.04,
            "learner.kl_estimator": "k3",
        },
    ),
    "dapo": Recipe(
        "DAPO (arXiv 2503.14476): groups of 16, replaced if all are right or wrong, a higher clip, a length penalty",
        {
            "allocation.policy": "dapo",
            "allocation.shadow_uniform": 0.0,
            "allocation.coefficient": "rloo",
            "allocation.rollouts_per_prompt": 16,
            "verifier.overlong.mode": "penalty",
            "verifier.overlong.penalty": 0.5,  # published as 1, for rewards of -1 and 1
            "learner.advantage": "grpo",
            "learner.advantage_options": {"mixed_only": True},  # for the groups that cannot be replaced
            "learner.loss": "ppo_clip",
            "learner.loss_options": {"low": 0.2, "high": 0.28, "dual": 10.0},
            "learner.aggregate": "token_mean",
        },
    ),
    "rloo": Recipe(
        "RLOO (arXiv 2402.14740): groups of four, and the policy gradient with a leave-one-out baseline",
        {
            "allocation.policy": "uniform",
            "allocation.coefficient": "rloo",
            "allocation.rollouts_per_prompt": 4,
            "learner.advantage": "rloo",
            "learner.loss": "pg",
            "learner.aggregate": "seq_sum",
        },
    ),
    "distill": Recipe(
        "on-policy distillation (arXiv 2603.25562) from learner.teacher, with one rollout per prompt",
        {"allocation.policy": "uniform", **_ONE_ROLLOUT, "learner.loss": "distill_top_k", **_SMALL_STEPS},
    ),
}

ADAPTING_RECIPES = (recommended.NAME, elimination_recipe.NAME, "single", "rloo")
"""The recipes that take a target. The others would no longer be the methods that they are named for."""
BELONGS_TO = {
    "allocation.options": "allocation.policy",
    "allocation.cost": "allocation.policy",
    "allocation.shadow_uniform": "allocation.policy",
    "learner.advantage_options": "learner.advantage",
    "learner.loss_options": "learner.loss",
    "verifier.overlong.buffer_tokens": "verifier.overlong.mode",
    "verifier.overlong.penalty": "verifier.overlong.mode",
}
"""Keys of a recipe that hold only with the recipe's own value of another key."""
OVERLONG_PARTS = 5
"""DAPO's penalty begins in the last of so many parts of a response: 4,096 of 20,480 tokens."""


def check_recipe(name: object, place: str) -> None:
    """Raise ConfigError if `name` is the text of no recipe. `place` says where it stands."""
    if name and isinstance(name, str) and name not in RECIPES:
        nearest = difflib.get_close_matches(name.lower().replace("++", "_pp").replace("-", "_"), RECIPES, 1)
        hint = f'did you mean "{nearest[0]}"?' if nearest else f"there are {', '.join(RECIPES)}"
        raise ConfigError(f'run.recipe = "{name[:200]}" {place} is unknown; {hint}')


def recipe_keys(given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the keys of the recipe that `given` names, or of the default one, as they go with the other keys in
    `given`, whose values need not be valid."""
    name = given.get("run.recipe", DEFAULT_RECIPE)
    if not isinstance(name, str) or name not in RECIPES:
        return {}
    recipe = RECIPES[name]
    keys = recipe.fitted(given) if recipe.fitted else dict(recipe.keys)
    if given.get("environment.id"):  # it judges its rollouts itself
        keys = {key: value for key, value in keys.items() if not key.startswith("verifier.")}
    length = given.get("sampling.max_tokens", SamplingSection().max_tokens)
    in_evaluations = given.get("eval.max_tokens") or length
    if "verifier.overlong.mode" in keys and isinstance(length, int) and isinstance(in_evaluations, int):
        keys["verifier.overlong.buffer_tokens"] = max(1, min(length // OVERLONG_PARTS, in_evaluations))
    keys |= _room_for_groups(recipe.keys, given)
    options = given.get("allocation.options")
    by_reward = isinstance(options, dict) and options.get("metric") == "reward"
    if name == "dapo" and (by_reward or given.get("allocation.policy", name) != name):
        del keys["learner.advantage_options"]
    prompts = given.get("allocation.prompts_per_step")
    if isinstance(prompts, int) and 0 < prompts < keys.get("learner.mini_batches", 1):
        keys |= {"learner.mini_batches": prompts} | ({"learner.merge_mini_batches": False} if prompts == 1 else {})
    keys = _under_target(keys, {**given, "run.recipe": name})
    replaced = {key for key, value in keys.items() if given.get(key, value) != value}
    return {key: value for key, value in keys.items() if BELONGS_TO.get(key) not in replaced}


def _room_for_groups(keys: Mapping[str, Any], given: Mapping[str, Any]) -> dict[str, int]:
    """Return a larger `allocation.max_rollouts` if the given mean group size needs one."""
    rollouts, policy = given.get("allocation.rollouts_per_prompt"), keys["allocation.policy"]
    fixed = policy in ("uniform", "dapo")
    if not (isinstance(rollouts, int | float) and rollouts < math.inf) or (given.get(TARGET) and not fixed):
        return {}
    largest = rollouts if fixed else 2 * rollouts
    needed = largest if policy == "adaptive" else rollouts
    enough = needed <= keys.get("allocation.max_rollouts", AllocationSection().max_rollouts)
    return {} if enough else {"allocation.max_rollouts": math.ceil(largest)}


def option_keys() -> dict[str, str]:
    """Return the dotted key of each option of a recipe, `adaptive` or `elimination`, by its name."""
    from gvm_stream.allocator.adaptive.rule import Adaptive
    from gvm_stream.allocator.published.elimination import Elimination  # imports numpy

    keys = (item for recipe in RECIPES for item in recipe_keys({"run.recipe": recipe}).items())
    of_recipes = {name: f"{key}.{name}" for key, options in keys if isinstance(options, dict) for name in options}
    names = *Adaptive.__struct_fields__, *Elimination.__struct_fields__
    return {name: f"allocation.options.{name}" for name in names} | of_recipes


def _under_target(recipe: dict[str, Any], given: Mapping[str, Any]) -> dict[str, Any]:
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
    target = keys.get(TARGET)
    least = {"allocation.min_rollouts": 1} if keys.get("allocation.policy") == "adaptive" else {}
    rollouts = keys["allocation.rollouts_per_prompt"]
    if not (target and isinstance(target, int | float) and isinstance(rollouts, int | float)):
        return least
    from gvm_stream.allocator.budget import TARGET_RANGE, max_rollouts_for  # imports numpy

    valid = target >= TARGET_RANGE[0] and 0 < rollouts < 2**63
    return least | ({"allocation.max_rollouts": max_rollouts_for(rollouts, target)} if valid else {})
