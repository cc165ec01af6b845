"""The settings that are incompatible with rewards which compare the responses of a group."""

from __future__ import annotations

from collections.abc import Sequence

from gvm_stream.config import Config
from gvm_stream.config.allocator_settings import capabilities_of
from gvm_stream.config.verifier import FUNCTION
from gvm_stream.methods import load_methods

MIN_GROUP = 2


def in_words(parts: Sequence[str]) -> str:
    """Return the words that say which parts of the reward need whole groups."""
    if [*parts] == [FUNCTION]:
        return "the reward functions take lists, as in TRL"
    names = " and ".join(part.removeprefix(FUNCTION) for part in parts)
    return f"the {f'rewards {names} compare' if parts[1:] else f'reward {names} compares'} the responses of a group"


def group_problem(config: Config, parts: Sequence[str]) -> str:
    """Return a sentence if these parts of the reward cannot get whole groups, or else an empty string."""
    if not parts:
        return ""
    allocation, capabilities = config.allocation, capabilities_of(config.allocation)
    size = "rollouts_per_prompt" if capabilities.is_control or capabilities.meets_target else "min_rollouts"
    gives_way = allocation.has_target and allocation.design == "auto"  # it then takes one round
    if (capabilities.design == "sequential" and not gives_way) or capabilities.own_rounds or capabilities.two_stage:
        key = "design" if allocation.design == "sequential" else "policy"
        cause = f'allocation.{key} = "{getattr(allocation, key)}" samples in rounds'
    elif getattr(allocation, size) < MIN_GROUP:
        cause = f"allocation.{size} = {getattr(allocation, size):g} allows single rollouts"
    elif load_methods(config, "shared").requests:
        cause = f'learner.advantage = "{config.learner.advantage}" or run.methods has extra answers judged one by one'
    else:
        return ""
    expected = 'planned groups of two or more, as in the recipe "recommended"'
    if config.verifier.group == "auto" and "judge" not in parts:
        expected += ", or verifier.group = false if it compares nothing"
    return f"{in_words(parts)}, and {cause}; expected {expected}"
