"""Decides whether the responses to a prompt are judged together."""

from __future__ import annotations

from collections.abc import Sequence

from gvm_stream.config import Config
from gvm_stream.config.verifier import FUNCTION, used_kinds
from gvm_stream.methods.whole_groups import group_problem
from gvm_stream.verify.parts.comparing import JudgedPrompt, comparing_parts
from gvm_stream.verify.reward_function import function_forms


def grouped_parts(config: Config, prompts: Sequence[JudgedPrompt]) -> tuple[str, ...]:
    """Return the parts of the reward that need whole groups. `FUNCTION` alone stands for all functions of lists, which
    then get groups although they are not known to compare, so that their successes keep their meaning."""
    if not always_whole_groups(config):
        return comparing_parts(config.verifier, prompts)
    if config.allocation.policy == "uniform" and "judge" not in used_kinds(config.verifier):
        return (FUNCTION,)
    return comparing_parts(config.verifier, prompts) or (FUNCTION,)  # the allocator must not take a rank for a success


def always_whole_groups(config: Config) -> bool:
    """Return whether there are functions of lists, and they get whole groups whatever they compute."""
    verifier = config.verifier
    asked = config.data.convention == "trl" and verifier.group == "auto" and "python" in used_kinds(verifier)
    return asked and bool(function_forms(verifier).take_lists) and not group_problem(config, [FUNCTION])
