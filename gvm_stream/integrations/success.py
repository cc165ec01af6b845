"""Success criterion for the rollouts of another trainer."""

from __future__ import annotations

import warnings
from collections.abc import Collection, Mapping

import numpy as np
from numpy.typing import ArrayLike

from gvm_stream.allocator import Settings
from gvm_stream.allocator.arrays import Bools, Floats
from gvm_stream.common.reward_signal import deciding_parts

ROUNDING = 2e-7
"""Relative error of a weighted reward in float32, as trainers keep it. Their 0.7 must reach a threshold of 0.7."""


class Success:
    """A success is a reward, or the named `part` of it, of at least `settings.success_threshold`. If neither is given,
    the names of the parts tell which one decides, as in `train`. `part_key` and `threshold_key` are what the two are
    called in the trainer."""

    def __init__(
        self,
        settings: Settings,
        part: str | None,
        part_key: str = "success",
        threshold_key: str = "allocation.success_threshold",
    ) -> None:
        self.part, self._settings = part, settings
        self._part_key, self._threshold_key = part_key, threshold_key
        self._guessing = part is None and settings.success_threshold is None
        self._by_names = self._guessing
        self._seen: set[float] = set()

    def check(self, names: Collection[str]) -> None:
        """Raise ValueError if a part is named that is not exactly one of these."""
        self._by_names &= len(set(names)) == len(names)  # several lambdas have one name
        if self.part is not None and list(names).count(self.part) != 1:
            found = ", ".join(names) or "it has none"
            raise ValueError(f"{self._part_key} = {self.part!r} must name exactly one part of the reward: {found}")

    def of(self, rewards: Floats, parts: Mapping[str, ArrayLike]) -> Bools:
        """Return whether each rollout is a success. Warn once if that is a guess."""
        if self.part is not None:
            values = np.asarray(parts[self.part], np.float64)
        else:
            values = _deciding_values(rewards, parts) if self._by_names else rewards
        if self._guessing:
            self._seen.update(values[~np.isnan(values)].tolist())
            if not (self._seen <= {0, 1} or self._seen <= {-1, 1}):
                self._guessing = False
                shown = ", ".join(f"{reward:g}" for reward in sorted(self._seen)[:: 1 + len(self._seen) // 6])
                warnings.warn(
                    f"rewards such as {shown} do not say what a success is, so at least 0.5 counts as one: set "
                    f"{self._part_key} or {self._threshold_key}",
                    stacklevel=2,
                )
        return self._settings.succeeded(values + ROUNDING * np.abs(values))


def _deciding_values(rewards: Floats, parts: Mapping[str, ArrayLike]) -> Floats:
    """Return for each rollout the one part that means success by its name, or else the whole reward. Parts that are NaN
    do not apply to a rollout."""
    columns = {name: np.asarray(part, np.float64) for name, part in parts.items()}
    values = rewards.copy()
    for index in range(len(values)):
        applying = [name for name, column in columns.items() if not np.isnan(column[index])]
        names = deciding_parts(applying, columns) or deciding_parts(columns, columns)
        if len(names) == 1:
            values[index] = columns[names[0]][index]
    return values
