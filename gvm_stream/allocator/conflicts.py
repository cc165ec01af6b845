"""The settings that are incompatible with a variance target, whether it is given or that of the policy `adaptive`."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from typing import Any

from gvm_stream.allocator.budget import Rollouts, uniform_size
from gvm_stream.allocator.published.elimination import Elimination


def options_of_elimination(options: Mapping[str, Any]) -> list[str]:
    """Return the names of the options that belong to the policy `elimination`."""
    return [name for name in options if name in Elimination.__struct_fields__]


def target_conflicts(values: Mapping[str, Any], rollouts: float) -> Iterator[tuple[str, object, str]]:
    """Yield the name, the value and what is expected of each conflicting field of `Settings` or key of [allocation].
    `rollouts` is the size of the equal groups that the target refers to."""
    target, policy, budget = values["variance_target"], values["policy"], values["budget"]
    if not (target or policy == "adaptive"):
        return
    needed = math.ceil(uniform_size(rollouts, target) - 1e-9) if target else 0
    for name, fits, expected in (
        ("policy", policy in ("adaptive", "neyman", "elimination"), '"adaptive", "neyman" or "elimination"'),
        ("coefficient", values["coefficient"] == "rloo", '"rloo", whose variance the target is'),
        ("design", values["design"] != "reference", '"sequential" or "planned"'),
        ("budget", budget == "rollouts" or isinstance(budget, Rollouts), "the default, as the target is the budget"),
        ("keep", not values["keep"], "the default, as the target counts on all rollouts"),
        ("rounds_ahead", not values["rounds_ahead"], "0, as the target sets the rounds"),
        ("max_rollouts", values["max_rollouts"] >= needed, f"at least {needed}, or the target is out of reach"),
    ):
        if not fits:
            yield name, values[name], expected
    for name in ("round_size", "choose_size", "keep_size") if target else ():
        if value := values["options"].get(name):
            yield f"options.{name}", value, "no such option, as the target sets the sizes"
