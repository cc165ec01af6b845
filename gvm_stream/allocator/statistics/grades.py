"""Variance of graded rewards, given the pass rate p: Var(r) = gap p(1-p) + within.

Both terms are measured within groups, so neither a prompt's own level of rewards nor the progress of training counts as
variance. Their unit is taken from the rewards, so shifting and scaling those changes nothing.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from gvm_stream.allocator.arrays import Floats, Ints, pack, unpack, with_room

DECAY = 0.9
"""Factor by which a prompt's sums decay with each of its groups."""
GLOBAL_DECAY = 1 - 1 / 1024
PRIOR_COUNT = 0.5
"""Weight of the mean over all prompts in a prompt's estimate, as a number of observations."""
MIN_GAP = 1e-6


class Grades(NamedTuple):
    """Per-prompt reward variance, between and within the outcome classes (success and failure). Arrays are [B]."""

    gap: Floats
    """Squared difference between the mean rewards of successes and of failures."""
    within: Floats
    """Variance of the reward among successes and among failures."""


class RewardModel:
    """Estimates `Grades` from the rewards of groups. It stores nothing per prompt as long as all successes have one
    reward and all failures another."""

    def __init__(self) -> None:
        self.paused = False
        """True while `observe` is to ignore groups."""
        self.graded = False
        self._first: list[float | None] = [None, None]
        """The first reward seen for a failure and for a success, by which graded rewards are detected."""
        self._sums: Floats = np.zeros((0, 4))
        """Sums by prompt: squared gaps and their number, squares within classes and their degrees of freedom."""
        self._totals: Floats = np.zeros(4)

    def observe(self, prompt: int, rewards: Sequence[float], successes: Sequence[bool]) -> None:
        """Count the rollouts of one group."""
        if self.paused or not (self.graded or self._shows_grades(rewards, successes)):
            return
        self.graded = True
        classes: tuple[list[float], list[float]] = ([], [])
        for reward, success in zip(rewards, successes, strict=True):
            classes[success].append(reward - rewards[0])
        means = [(sum(members) / len(members), members) for members in classes if members]
        if means:
            squares = sum((reward - mean) ** 2 for mean, members in means for reward in members)
            sums = np.array([(means[0][0] - means[-1][0]) ** 2, len(means) - 1, squares, len(rewards) - len(means)])
            self._sums = with_room(self._sums, prompt + 1)
            self._sums[prompt] = DECAY * self._sums[prompt] + sums
            self._totals = GLOBAL_DECAY * self._totals + sums

    @property
    def unit(self) -> float:
        """Scale by which reward variances are normalised, in squared reward; 0 while no two rewards have differed."""
        if self.graded:
            gap, within = self._means()
            return max(gap, 4 * within)
        failure, success = self._first
        return 0.0 if failure is None or success is None else (success - failure) ** 2

    def grades(self, prompts: Ints) -> Grades | None:
        if not self.graded or not (unit := self.unit):
            return None
        self._sums = with_room(self._sums, int(prompts.max(initial=0)) + 1)
        sums, (gap, within) = self._sums[prompts], self._means()
        shrunk = (sums[:, ::2] + PRIOR_COUNT * np.array([gap or unit, within])) / (sums[:, 1::2] + PRIOR_COUNT)
        rounded = (shrunk / unit).round(9)  # rounding errors of a shift must not break ties
        return Grades(np.maximum(rounded[:, 0], MIN_GAP), rounded[:, 1])

    def pooled(self) -> tuple[float, float]:
        """Return the two `Grades` of all prompts together. Call it only if `grades` returns some."""
        gap, within = self._means()
        return max((gap or self.unit) / self.unit, MIN_GAP), within / self.unit

    def reset(self, prompt: int) -> None:
        self._sums[prompt : prompt + 1] = 0

    def state_dict(self) -> dict[str, Any]:
        used = self._sums[: np.flatnonzero(self._sums.any(axis=1)).max(initial=-1) + 1]
        return {
            "paused": self.paused,
            "graded": self.graded,
            "first": list(self._first),
            "sums": pack(used),
            "totals": self._totals.tolist(),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.paused, self.graded, self._first = state["paused"], state["graded"], list(state["first"])
        self._sums, self._totals = unpack(state["sums"]), np.array(state["totals"])

    def _means(self) -> tuple[float, float]:
        gaps, mixed, squares, freedom = self._totals.tolist()
        return gaps / (mixed or 1), squares / (freedom or 1)

    def _shows_grades(self, rewards: Sequence[float], successes: Sequence[bool]) -> bool:
        first = self._first
        for reward, success in zip(rewards, successes, strict=True):
            if first[success] != reward:
                if first[success] is not None:
                    return True
                first[success] = reward
        return False
