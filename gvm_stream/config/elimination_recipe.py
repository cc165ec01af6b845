"""The recipe `recommended-4`: the policy `elimination` with the advantage `posterior`.

The values of `given` keys need not be valid.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from gvm_stream.config.allocation import GROUP, LARGER_GROUP, OPTIONS, TARGET
from gvm_stream.config.sampling import SamplingSection

NAME = "recommended-4"
DESCRIPTION = "small groups on selected prompts, the estimated pass rate as the baseline, and replay of rare successes"
KEYS: dict[str, Any] = {
    "allocation.policy": "elimination",
    "allocation.coefficient": "rloo",
    GROUP: 2,
    "learner.advantage": "posterior",
    "learner.loss": "pg",
    "learner.aggregate": "token_mean",
    "learner.mini_batches": 2,
    OPTIONS: {"max_ratio": 4.0},
    "learner.advantage_options": {"failed": 0.5, "threshold": 0.05, "graded": True, "replay": 0.25},
}
MILD_COST_ABOVE_TOKENS, MILD_COST_POWER = 128, 0.2
"""The `sampling.max_tokens` above which the recipe prefers short responses only mildly, so that a task with
tenfold responses keeps half of its share."""
SHORT_ANSWERS, SHORT_ANSWER_OPTIONS = 16, {"threshold": 0.4, "replay": 0.0}
"""The `sampling.max_tokens` up to which prompts take most of the learner's time, and the advantage options of larger
groups then. A replayed response or a group of equal rewards costs almost as much as a mixed group there."""


def fitted(given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the keys of the recipe as they go with the `given` ones."""
    keys, own = dict(KEYS), found if isinstance(found := given.get(OPTIONS), dict) else {}
    length = given.get("sampling.max_tokens", SamplingSection().max_tokens)
    if isinstance(length, int) and length > MILD_COST_ABOVE_TOKENS and not own.get("unbiased"):
        keys[OPTIONS] = keys[OPTIONS] | {"cost_power": MILD_COST_POWER}
    keys |= _fitting_learner(keys, given)
    return keys | _fitting_groups(keys, given)


def _rounds(given: Mapping[str, Any]) -> dict[str, int]:
    """Return the option for rounds that leave room for a second one."""
    sized = given.get(TARGET) or given.keys() & {GROUP, "allocation.min_rollouts"}
    return {"round_size": 2} if given.get("allocation.design") == "sequential" and not sized else {}


def _advantage(given: Mapping[str, Any]) -> object:
    """Return the given advantage, or else `posterior` if whole groups of a planned size are compared."""
    planned = _has_planned_groups(given) and given.get("allocation.policy", "uniform") in ("elimination", "uniform")
    return given.get("learner.advantage", "posterior" if planned and not given.get("allocation.keep") else "allocated")


def _fitting_groups(keys: Mapping[str, Any], given: Mapping[str, Any]) -> dict[str, Any]:
    """Return larger groups where the given keys need them."""
    own = found if isinstance(found := given.get("allocation.options"), dict) else {}
    target, posterior = given.get(TARGET), given.get("learner.advantage", keys["learner.advantage"]) == "posterior"
    varying = target or own.get("choose_size") or given.get("allocation.budget", "rollouts") != "rollouts"
    if posterior and not varying and _has_planned_groups(given) and given.get("allocation.min_rollouts", 2) in (1, 2):
        return {}
    return {GROUP: LARGER_GROUP, OPTIONS: keys[OPTIONS] | _rounds(given)}


def _fitting_learner(keys: Mapping[str, Any], given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the advantage and its options. A factor `failed` of the user's own applies to all rewards. Other losses
    and methods get no replay."""
    options, own = dict(keys["learner.advantage_options"]), given.get("learner.advantage_options")
    own_factor = isinstance(own, dict) and own.get("failed", 1) not in (1, options["failed"])
    if own_factor or given.get("allocation.coefficient", "rloo") != "rloo":
        del options["graded"]
    allocated = _advantage(given) == "allocated"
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


def _has_planned_groups(given: Mapping[str, Any]) -> bool:
    planned = given.get("allocation.design", "auto") in ("auto", "planned")
    return planned and given.get("allocation.coefficient", "rloo") == "rloo"
