"""Temporary quarantine of prompts whose rollouts fail while those of others succeed."""

from __future__ import annotations

from typing import Protocol

import msgspec

FIRST_BATCHES = 50
"""Number of batches after which a quarantined prompt gets another try. It doubles with each further quarantine."""
GENERAL_FAULT = 8
"""Number of prompts that fail in a row, with no scored rollout in between, from which none of them is blamed."""


class Pool(Protocol):
    """The part of the prompt pool that a quarantine changes."""

    quarantined: set[int]

    def quarantine(self, position: int) -> None: ...


class Quarantine(msgspec.Struct):
    """Prompts are given by their positions."""

    temporary: bool = True
    """False quarantines every failed prompt for good, as the journals of earlier releases need it."""
    left: dict[int, int] = {}
    """Number of batches until each quarantined prompt is readmitted."""
    times: dict[int, int] = {}
    """Number of times that each prompt was readmitted."""
    streak: list[int] = []
    """The first prompts that have failed since the last scored rollout."""

    def begin(self, prompts: Pool, position: int) -> None:
        if self.temporary and position not in prompts.quarantined:
            self.left[position] = FIRST_BATCHES << self.times.get(position, 0)
        prompts.quarantine(position)

    def failed(self, prompts: Pool, position: int) -> None:
        """Note that all rollouts of a group have failed."""
        if self.temporary and len(self.streak) < GENERAL_FAULT and position not in self.streak:
            self.streak.append(position)
        if len(self.streak) < GENERAL_FAULT:
            self.begin(prompts, position)
        else:
            self.readmit(prompts, self.streak)

    def after_batch(self, prompts: Pool) -> None:
        self.left = {position: left - 1 for position, left in self.left.items()}
        due = [position for position, left in self.left.items() if not left]
        self.times |= {position: self.times.get(position, 0) + 1 for position in due}
        self.readmit(prompts, due)

    def readmit(self, prompts: Pool, positions: list[int]) -> None:
        prompts.quarantined -= {position for position in positions if self.left.pop(position, None) is not None}

    def forget(self, position: int) -> None:
        self.left.pop(position, None)
        self.times.pop(position, None)
