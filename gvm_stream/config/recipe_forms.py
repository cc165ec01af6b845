"""The forms that the recipe `recommended` has had. A file can name each, and a stored run keeps its own."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from gvm_stream.config.allocation import AllocationSection
from gvm_stream.config.sampling import SamplingSection

GROUP, OPTIONS, TARGET = "allocation.rollouts_per_prompt", "allocation.options", "allocation.variance_target"

_FIRST = {
    "allocation.policy": "elimination",
    "allocation.coefficient": "rloo",
    GROUP: 4,
    "learner.advantage": "allocated",
    "learner.loss": "pg",
    "learner.aggregate": "token_mean",
    "learner.mini_batches": 8,
}
_BY_SECONDS = _FIRST | {"allocation.cost": "seconds"}
_POSTERIOR = {"learner.advantage": "posterior", "learner.mini_batches": 2}

CURRENT_FORM, PLANNED_FORM = "recommended-5", "recommended-4"
"""The form with the adaptive rule, and the last one with groups of a planned size."""

RECOMMENDED_FORMS: dict[str, tuple[str, dict[str, Any]]] = {
    CURRENT_FORM: (
        "selected prompts, each sampled until its variance target is met, with a baseline from its estimated pass rate",
        {
            "allocation.policy": "adaptive",
            OPTIONS: {"keep_size": False},  # so that a printed configuration, which has every size, means the same
            "allocation.coefficient": "rloo",
            GROUP: 2,
            "learner.advantage": "allocated",
            "learner.loss": "ppo_clip",
            "learner.aggregate": "seq_sum",
            "learner.mini_batches": 4,
            "learner.max_grad_norm": "auto",  # summed over tokens, usual norms are far above 1
        },
    ),
    PLANNED_FORM: (  # of 2370dab9
        "small groups on selected prompts, the estimated pass rate as the baseline, and replay of rare successes",
        _FIRST
        | _POSTERIOR
        | {
            OPTIONS: {"max_ratio": 4.0},
            GROUP: 2,
            "learner.advantage_options": {"failed": 0.5, "threshold": 0.05, "graded": True, "replay": 0.25},
        },
    ),
    "recommended-3": (  # of 079d087b
        "prompts and group sizes chosen by measured costs, with the estimated pass rate as the baseline",
        _BY_SECONDS
        | _POSTERIOR
        | {
            OPTIONS: {"focus": 1.0, "cost_power": 0.5, "max_ratio": 4.0, "choose_size": True},
            "learner.advantage_options": {"failed": 0.5, "threshold": 0.05},
        },
    ),
    "recommended-2": (  # of 14a68be
        "prompts and group sizes chosen by measured costs, and many small steps on the rollouts above their baseline",
        _BY_SECONDS | {OPTIONS: {"focus": 1.0, "choose_size": True}, "learner.advantage_options": {"failed": 0.0}},
    ),
    "recommended-1": (  # of 569f97a
        "groups of four on average, few of them for solved and hopeless prompts, and many small steps",
        _FIRST,
    ),
}
"""The description and the keys of each."""

MILD_COST_ABOVE_TOKENS, MILD_COST_POWER = 128, 0.2
"""The `sampling.max_tokens` above which the fourth form prefers short responses only mildly, so that a task with
tenfold responses keeps half of its share."""
LARGER_GROUP = 4
"""Mean group size of the fourth form where a group is its own baseline, sizes are to differ, or prompts are costly."""
SHORT_ANSWERS, SHORT_ANSWER_OPTIONS = 16, {"threshold": 0.4, "replay": 0.0}
"""The `sampling.max_tokens` up to which prompts take most of the learner's time, and the advantage options of larger
groups then. A replayed response or a group of equal rewards costs almost as much as a mixed group there."""
_WITH_RULE: dict[str, tuple[object, ...]] = {
    "allocation.policy": ("adaptive",),
    "allocation.coefficient": ("rloo",),
    "allocation.design": ("auto", "planned", "sequential"),
    "allocation.budget": ("rollouts",),
    "allocation.cost": ("tokens",),
    "allocation.keep": (0,),
    "allocation.rounds_ahead": (0,),
    "learner.advantage": ("allocated",),
}
"""The values of these keys that the adaptive rule works with."""


def key_against_rule(given: Mapping[str, Any]) -> str:
    """Return a given key that needs another policy than `adaptive`; an empty string if there is none."""
    keys = [key for key, values in _WITH_RULE.items() if given.get(key, values[0]) not in values]
    if isinstance(options := given.get(OPTIONS), dict) and options:
        from gvm_stream.allocator.published.elimination import Elimination  # imports numpy

        keys += [f"{OPTIONS}.{name}" for name in options if name in Elimination.__struct_fields__]
    return next(iter(keys), "")


def key_of_former_form(given: Mapping[str, Any]) -> str:
    """Return a given key that shows a file or a call to be written for a former form; else an empty string."""
    if _asks_for_rule(given):
        return ""
    return key_against_rule(given) or "learner.advantage_options" * bool(given.get("learner.advantage_options"))


def form_of(given: Mapping[str, Any]) -> str:
    """Return the form that the plain name stands for in a new run with these keys."""
    return PLANNED_FORM if key_of_former_form(given) else CURRENT_FORM


def fitted(name: str, keys: dict[str, Any], given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the `keys` of a form as they go with the `given` ones, whose values need not be valid."""
    own = found if isinstance(found := given.get(OPTIONS), dict) else {}
    if name == CURRENT_FORM:
        return keys | _fitting_rule(given) | _fitting_loss(given) | _fitting_steps(given)
    if name == PLANNED_FORM:
        length = given.get("sampling.max_tokens", SamplingSection().max_tokens)
        if isinstance(length, int) and length > MILD_COST_ABOVE_TOKENS and not own.get("unbiased"):
            keys = keys | {OPTIONS: keys[OPTIONS] | {"cost_power": MILD_COST_POWER}}
        keys = keys | _fitting_learner(keys, given)
        return keys | _fitting_groups(keys, given)
    if name == "recommended-1":
        return keys
    in_rollouts = given.get("allocation.budget", "rollouts") == "rollouts" and not given.get(TARGET)
    fits = dict.fromkeys(("focus", "cost_power"), not own.get("unbiased"))
    fits["choose_size"] = has_planned_groups(given) and in_rollouts and GROUP not in given
    options = {option: value for option, value in keys[OPTIONS].items() if fits.get(option, True)} | _rounds(given)
    if name == "recommended-2":
        return keys | {OPTIONS: options}
    group, prompts = given.get(GROUP, 4), given.get("allocation.prompts_per_step", AllocationSection().prompts_per_step)
    if isinstance(group, int | float) and group >= 1 and isinstance(prompts, int):
        options |= {"margin": 0.05 / group, "min_signal_groups": prompts // 4}
    if _advantage(given) == "allocated":
        keys = keys | {"learner.advantage": "allocated", "learner.advantage_options": {"failed": 0.5}}
    return keys | {OPTIONS: options}


def _asks_for_rule(given: Mapping[str, Any]) -> bool:
    """Return whether the keys name the policy or one of its options. A key against the rule is then refused."""
    options = given.get(OPTIONS)
    own = isinstance(options, dict) and bool(options.keys() & {"curriculum", "training_cost"})
    return given.get("allocation.policy") == "adaptive" or own


def _fitting_rule(given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the keys that keep a given group size or the unit of a given target. Keys that the rule cannot work with
    get the selection and the groups of the fourth form."""
    if key_against_rule(given) and not _asks_for_rule(given):
        needed = {"allocation.coefficient": "raft"} if given.get("learner.advantage") == "raft" else {}
        former = fitted(PLANNED_FORM, RECOMMENDED_FORMS[PLANNED_FORM][1], {**needed, **given}) | needed
        return {key: value for key, value in former.items() if key.startswith("allocation.")}
    if given.get(TARGET):
        return {GROUP: LARGER_GROUP}
    if GROUP in given:
        return {OPTIONS: {"keep_size": True}}
    if given.get("allocation.max_rollouts") == 1:
        return {GROUP: 1}
    least = given.get("allocation.min_rollouts")
    return {GROUP: max(least, LARGER_GROUP)} if isinstance(least, int) and least > 2 else {}


def _fitting_loss(given: Mapping[str, Any]) -> dict[str, str]:
    """Return the loss `pg` if an option that only it has is given."""
    options = given.get("learner.loss_options")
    return {"learner.loss": "pg"} if isinstance(options, dict) and options.keys() & {"weights", "cap"} else {}


def _fitting_steps(given: Mapping[str, Any]) -> dict[str, bool]:
    """Return the key that saves costly steps, unless their number is given, or a rate that was tuned for it."""
    free = "learner.mini_batches" not in given and given.get("learner.lr", "auto") == "auto"
    return {"learner.merge_mini_batches": True} if free else {}


def _rounds(given: Mapping[str, Any]) -> dict[str, int]:
    """Return the option for rounds that leave room for a second one."""
    sized = given.get(TARGET) or given.keys() & {GROUP, "allocation.min_rollouts"}
    return {"round_size": 2} if given.get("allocation.design") == "sequential" and not sized else {}


def _advantage(given: Mapping[str, Any]) -> object:
    """Return the given advantage, or else `posterior` if whole groups of a planned size are compared."""
    planned = has_planned_groups(given) and given.get("allocation.policy", "uniform") in ("elimination", "uniform")
    return given.get("learner.advantage", "posterior" if planned and not given.get("allocation.keep") else "allocated")


def _fitting_groups(keys: Mapping[str, Any], given: Mapping[str, Any]) -> dict[str, Any]:
    """Return larger groups where the given keys need them."""
    own = found if isinstance(found := given.get("allocation.options"), dict) else {}
    target, posterior = given.get(TARGET), given.get("learner.advantage", keys["learner.advantage"]) == "posterior"
    varying = target or own.get("choose_size") or given.get("allocation.budget", "rollouts") != "rollouts"
    if posterior and not varying and has_planned_groups(given) and given.get("allocation.min_rollouts", 2) in (1, 2):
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


def has_planned_groups(given: Mapping[str, Any]) -> bool:
    planned = given.get("allocation.design", "auto") in ("auto", "planned")
    return planned and given.get("allocation.coefficient", "rloo") == "rloo"
