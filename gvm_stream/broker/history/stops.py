"""Why the newest group of each training prompt has stopped."""

from __future__ import annotations

from typing import Any

import numpy as np

from gvm_stream.allocator.arrays import pack, unpack


class LastStops:
    """It takes four bytes a prompt, since there are few different reasons."""

    def __init__(self, prompts: int) -> None:
        self._numbers = {"": 0}
        self._of_prompt = np.zeros(prompts, np.int32)

    def grow(self, count: int) -> None:
        self._of_prompt = np.pad(self._of_prompt, (0, count))

    def observe(self, prompt: int, reason: str) -> None:
        self._of_prompt[prompt] = self._numbers.setdefault(reason, len(self._numbers))

    def reasons(self) -> list[str]:
        """Return that of each prompt; an empty string if none is known."""
        texts = list(self._numbers)
        return [texts[number] for number in self._of_prompt.tolist()]

    def state_dict(self) -> dict[str, Any]:
        return {"reasons": list(self._numbers), "prompts": pack(self._of_prompt)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if state:
            self._numbers = {reason: number for number, reason in enumerate(state["reasons"])}
            self._of_prompt = unpack(state["prompts"])
