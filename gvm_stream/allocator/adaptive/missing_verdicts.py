"""Decides which prompts get the leave-one-out baseline because their verdicts go missing.

To leave a response out gives it the baseline as its reward. The rule's own baseline is often below the mean reward, so
that would be a penalty. Under the mean of the others, it is none.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

import msgspec
import numpy as np

from gvm_stream.allocator.arrays import Bools, Ints
from gvm_stream.allocator.statistics.reward_scale import RECENT_REWARDS

RECOVERED = 16
"""Number of verdicts in a row after which a prompt gets the usual baseline again."""
WIDESPREAD = 0.05
"""Share of missing verdicts from which they are taken for a trait of all prompts, also of those not sampled yet. That
ends at half of it, so that the baseline does not switch back and forth."""


class GroupVerdicts(NamedTuple):
    """The numbers of rollouts of a group with and without a verdict."""

    prompt: int
    scored: int
    missing: int


class LackingPrompts(msgspec.Struct):
    lacking: dict[str, int] = {}
    """Number of verdicts that each prompt still needs to count as recovered, by its position as text."""
    rollouts: float = 0.0
    missing: float = 0.0
    """Discounted numbers of rollouts, and of those without a verdict. Prompts that are known to lack verdicts do not
    count, nor do groups without any: these are bad rows, and say nothing about the others."""
    widespread: bool = False

    def observe(self, batch: Sequence[GroupVerdicts]) -> None:
        telling = [group for group in batch if group.scored and str(group.prompt) not in self.lacking]
        rollouts = sum(group.scored + group.missing for group in telling)
        keep = math.exp(-rollouts / RECENT_REWARDS)
        self.rollouts = keep * self.rollouts + rollouts
        self.missing = keep * self.missing + sum(group.missing for group in telling)
        share = self.missing / max(self.rollouts, RECENT_REWARDS / 4)  # one bad row in a first batch is no trait
        self.widespread = share > WIDESPREAD / (1 + self.widespread)
        for prompt, scored, missing in batch:
            needed = RECOVERED if missing else self.lacking.pop(str(prompt), 0) - scored
            if needed > 0:
                self.lacking[str(prompt)] = needed

    def of(self, prompts: Ints) -> Bools:
        """Return whether each of these prompts has lately lacked a verdict."""
        return np.array([str(prompt) in self.lacking for prompt in prompts.tolist()], bool)
