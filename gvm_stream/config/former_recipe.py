"""The keys that `recommended` set while it chose group sizes. A run that was stored with them keeps them,
and they still follow the keys that are changed on a resume."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from gvm_stream.config import AllocationSection
from gvm_stream.config.origins import Origins
from gvm_stream.config.recipes import has_planned_groups
from gvm_stream.config.variance_target import TARGET

GROUP, OPTION = "allocation.rollouts_per_prompt", "allocation.options."
THRESHOLD = "learner.advantage_options.threshold"


def has_former_recipe(stored: Mapping[str, Any], recorded: Origins) -> bool:
    marks = stored.keys() & {f"{OPTION}focus", f"{OPTION}margin"}
    return stored.get("run.recipe") == "recommended" and any(
        key not in recorded or not recorded[key].is_given for key in marks
    )


def former_keys(given: Mapping[str, Any], current: Mapping[str, Any]) -> dict[str, Any]:
    """Return the keys that replace the `current` ones. Given values need not be valid. Each option is a key."""
    if given.get("run.recipe") != "recommended":
        return {}
    keys = {GROUP: 4, THRESHOLD: 0.05} if THRESHOLD in current else {GROUP: 4}
    if given.get("allocation.policy", "neyman" if given.get(TARGET) else "elimination") != "elimination":
        return keys
    options = {} if given.get(f"{OPTION}unbiased") else {"focus": 1.0, "cost_power": 0.5}
    in_rollouts = given.get("allocation.budget", "rollouts") == "rollouts" and not given.get(TARGET)
    if has_planned_groups(given) and in_rollouts and GROUP not in given:
        options["choose_size"] = True
    group, prompts = given.get(GROUP, 4), given.get("allocation.prompts_per_step", AllocationSection().prompts_per_step)
    if isinstance(group, int | float) and group >= 1 and isinstance(prompts, int):
        options |= {"margin": 0.05 / group, "min_signal_groups": prompts // 4}
    return keys | {"allocation.cost": "seconds"} | {OPTION + name: value for name, value in options.items()}
