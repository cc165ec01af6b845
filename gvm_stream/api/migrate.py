"""Lets a call of `train` find a run whose record holds another translation of the same arguments."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

VERSION = 2
"""Version of the translation from the arguments of `train` to keys."""
TRANSLATED_OTHERWISE = (
    *("data.convention", "data.chat_template", "verifier.reward_model.format", "model.quantization"),
    *("learner.advantage_options", "learner.optimizer", "learner.max_skipped", "learner.split_groups"),
    *("allocation.prompts_per_step", "allocation.rollouts_per_prompt", "eval.samples", "eval.curve_samples"),
)
"""Keys that earlier versions have derived in another way, or not at all."""


def as_recorded(keys: Mapping[str, Any], recorded: Mapping[str, Any], own: Collection[str]) -> dict[str, Any]:
    """Return the `keys` of a call with the `recorded` values of those that are translated otherwise now. Keys that the
    call names itself are its `own`, and stay."""

    def differs(key: str) -> bool:
        return key not in own and any(f"{key}.".startswith(f"{name}.") for name in TRANSLATED_OTHERWISE)

    same = {key: value for key, value in keys.items() if not differs(key)}
    return same | {key: value for key, value in recorded.items() if differs(key)}
