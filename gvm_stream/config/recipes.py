"""Recipes: the keys of a method under one name, `run.recipe`. Keys that are given explicitly win.

A recipe sets no paths, devices, learning rates or sizes of batches, which depend on the model and the machine. All keys
here are dotted, and a table of options is one value.
"""

from __future__ import annotations

import difflib
import math
from collections.abc import Mapping
from typing import Any, NamedTuple

from gvm_stream.config import AllocationSection, SamplingSection
from gvm_stream.config.variance_target import TARGET, under_target
from gvm_stream.errors import ConfigError


class Recipe(NamedTuple):
    description: str
    keys: Mapping[str, Any]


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

RECIPES = {
    "recommended": Recipe(
        "small groups on selected prompts, the estimated pass rate as the baseline, and replay of rare successes",
        {
            "allocation.policy": "elimination",
            "allocation.options": {"max_ratio": 4.0},
            "allocation.coefficient": "rloo",
            "allocation.rollouts_per_prompt": 2,
            "learner.advantage": "posterior",
            "learner.advantage_options": {"failed": 0.5, "threshold": 0.05, "graded": True, "replay": 0.25},
            "learner.loss": "pg",
            "learner.aggregate": "token_mean",
            "learner.mini_batches": 2,
        },
    ),
    "single": Recipe(
        "one rollout a prompt, few for solved and hopeless prompts, and many small steps on the accepted ones",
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
        "on-policy distillation (arXiv 2603.25562) from learner.teacher, with one rollout a prompt",
        {"allocation.policy": "uniform", **_ONE_ROLLOUT, "learner.loss": "distill_top_k", **_SMALL_STEPS},
    ),
}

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
SHORT_RESPONSES, MILD_COST_POWER = 128, 0.2
"""The `sampling.max_tokens` above which `recommended` prefers short responses only mildly, so that a task with tenfold
responses keeps half of its share. Otherwise a reasoning model would mostly train on its shortest problems."""
LARGER_GROUP = 4
"""Mean group size of `recommended` where a group is its own baseline, sizes are to differ, or prompts are costly."""
SHORT_ANSWERS, SHORT_ANSWER_OPTIONS = 16, {"threshold": 0.4, "replay": 0.0}
"""The `sampling.max_tokens` up to which prompts take most of the learner's time, and the advantage options of larger
groups then. A replayed response or a group of equal rewards costs almost as much as a mixed group there."""


def check_recipe(name: object, place: str) -> None:
    """Raise ConfigError if `name` is the text of no recipe. `place` says where it stands."""
    if name and isinstance(name, str) and name not in RECIPES:
        nearest = difflib.get_close_matches(name.lower().replace("++", "_pp").replace("-", "_"), RECIPES, 1)
        hint = f'did you mean "{nearest[0]}"?' if nearest else f"there are {', '.join(RECIPES)}"
        raise ConfigError(f'run.recipe = "{name[:200]}" {place} is unknown; {hint}')


def recipe_keys(given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the keys of the recipe that `given` names, as they go with the other keys in `given`, whose values need
    not be valid."""
    name = given.get("run.recipe")
    if not isinstance(name, str) or name not in RECIPES:
        return {}
    keys = dict(RECIPES[name].keys)
    if given.get("environment.id"):  # it judges its rollouts itself
        keys = {key: value for key, value in keys.items() if not key.startswith("verifier.")}
    length = given.get("sampling.max_tokens", SamplingSection().max_tokens)
    in_evaluations = given.get("eval.max_tokens") or length
    if "verifier.overlong.mode" in keys and isinstance(length, int) and isinstance(in_evaluations, int):
        keys["verifier.overlong.buffer_tokens"] = max(1, min(length // OVERLONG_PARTS, in_evaluations))
    rollouts = given.get("allocation.rollouts_per_prompt")
    fixed = keys["allocation.policy"] in ("uniform", "dapo")
    if fixed and isinstance(rollouts, int | float) and AllocationSection().max_rollouts < rollouts < math.inf:
        keys["allocation.max_rollouts"] = math.ceil(rollouts)
    options = given.get("allocation.options")
    by_reward = isinstance(options, dict) and options.get("metric") == "reward"
    if name == "dapo" and (by_reward or given.get("allocation.policy", name) != name):
        del keys["learner.advantage_options"]
    if name == "recommended":
        unbiased = isinstance(options, dict) and options.get("unbiased")
        if isinstance(length, int) and length > SHORT_RESPONSES and not unbiased:
            keys["allocation.options"] = keys["allocation.options"] | {"cost_power": MILD_COST_POWER}
        keys |= _fitting_learner(keys, given)
        keys |= _fitting_groups(keys, given)
    keys = under_target(keys, given)
    replaced = {key for key, value in keys.items() if given.get(key, value) != value}
    return {key: value for key, value in keys.items() if BELONGS_TO.get(key) not in replaced}


def option_keys() -> dict[str, str]:
    """Return the dotted key of each option that a recipe sets or `elimination` has, by the option's name."""
    from gvm_stream.allocator.policies.elimination import Elimination  # imports numpy

    keys = (item for recipe in RECIPES for item in recipe_keys({"run.recipe": recipe}).items())
    of_recipes = {name: f"{key}.{name}" for key, options in keys if isinstance(options, dict) for name in options}
    return {name: f"allocation.options.{name}" for name in Elimination.__struct_fields__} | of_recipes


def _fitting_groups(keys: Mapping[str, Any], given: Mapping[str, Any]) -> dict[str, Any]:
    """Return larger groups where the given keys need them, and rounds that leave room for a second one."""
    own = found if isinstance(found := given.get("allocation.options"), dict) else {}
    target, posterior = given.get(TARGET), given.get("learner.advantage", keys["learner.advantage"]) == "posterior"
    varying = target or own.get("choose_size") or given.get("allocation.budget", "rollouts") != "rollouts"
    if posterior and not varying and has_planned_groups(given) and given.get("allocation.min_rollouts", 2) in (1, 2):
        return {}
    sized = target or given.keys() & {"allocation.rollouts_per_prompt", "allocation.min_rollouts"}
    rounds = {"round_size": 2} if given.get("allocation.design") == "sequential" and not sized else {}
    return {"allocation.rollouts_per_prompt": LARGER_GROUP, "allocation.options": keys["allocation.options"] | rounds}


def _fitting_learner(keys: Mapping[str, Any], given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the advantage `allocated` in place of `posterior`, unless whole groups of a planned size are compared.
    A factor `failed` of the user's own applies to all rewards. Other losses and methods get no replay."""
    planned = has_planned_groups(given) and given.get("allocation.policy", "uniform") in ("elimination", "uniform")
    fitting = "posterior" if planned and not given.get("allocation.keep") else "allocated"
    options, own = dict(keys["learner.advantage_options"]), given.get("learner.advantage_options")
    own_factor = isinstance(own, dict) and own.get("failed", 1) not in (1, options["failed"])
    if own_factor or given.get("allocation.coefficient", "rloo") != "rloo":
        del options["graded"]
    allocated = given.get("learner.advantage", fitting) == "allocated"
    if _has_large_groups_of_short_answers(given):
        options |= SHORT_ANSWER_OPTIONS
    if allocated or given.get("learner.loss", "pg") != "pg" or given.get("run.methods"):
        del options["replay"]
    if not allocated:
        return {"learner.advantage_options": options}
    del options["threshold"]
    return {"learner.advantage": "allocated", "learner.advantage_options": options}


def _has_large_groups_of_short_answers(given: Mapping[str, Any]) -> bool:
    group, length = given.get("allocation.rollouts_per_prompt"), given.get("sampling.max_tokens")
    large = isinstance(group, int | float) and group >= LARGER_GROUP
    return large and isinstance(length, int) and length <= SHORT_ANSWERS


def has_planned_groups(given: Mapping[str, Any]) -> bool:
    planned = given.get("allocation.design", "auto") in ("auto", "planned")
    return planned and given.get("allocation.coefficient", "rloo") == "rloo"
