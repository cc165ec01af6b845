"""The loss scale, which keeps gradients within the range of float16 (Micikevicius et al., arXiv 1710.03740).

torch's `GradScaler` drops the step whose gradient overflows, and needs many steps to find its scale. A run here has
about a hundred, each paid for with rollouts. So passes that overflow are repeated at a lower scale, and the scale is
relative to the largest coefficient of a token in the loss. The first one then fits whatever the size of the batch, the
aggregate and the unit of the rewards. Scales are powers of two, which change no bit of a mantissa.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, TypeVar

import numpy as np

from gvm_stream.sample import Sample

log = logging.getLogger(__name__)
T = TypeVar("T")

HIGHEST, LOWEST = 2.0**4, 2.0**-11
"""Bounds of the largest coefficient of a token, once it is scaled. A run begins with the highest."""
BACKOFF = 8
"""Factor by which an overflow lowers the scale."""
GROWTH_INTERVAL = 20
"""Number of gradients without an overflow after which the scale is doubled."""


class LossScale:
    """In other types than float16, the scale is always 1. All ranks must make the same calls."""

    def __init__(self, dtype: str) -> None:
        self._enabled = dtype == "float16"
        self._relative, self._since_change = HIGHEST, 0

    def run(self, passes: Callable[[float], T], overflowed: Callable[[T], bool], coefficient: float = 1.0) -> T:
        """Return the result of `passes` at the first scale at which they have not `overflowed`, which must say the same
        on all ranks. `coefficient` is the largest of a token in the loss.

        If they overflow at every scale, return the last result. The scale is not the cause then, and stays."""
        if not self._enabled:
            return passes(1.0)
        _, exponent = math.frexp(coefficient)
        relative = self._relative
        while overflowed(result := passes(math.ldexp(relative, -exponent))):
            if relative <= LOWEST:
                return result
            relative = max(relative / BACKOFF, LOWEST)
            log.info("a gradient has overflowed in float16, and is computed again with the loss scale %g", relative)
        self._since_change = self._since_change + 1 if relative == self._relative else 0
        self._relative = relative
        if self._since_change >= GROWTH_INTERVAL:
            self._relative, self._since_change = min(2 * relative, HIGHEST), 0
        return result

    def state_dict(self) -> dict[str, Any]:
        return {"loss_scale": self._relative, "loss_scale_age": self._since_change} if self._enabled else {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if "loss_scale" in state:
            self._relative, self._since_change = state["loss_scale"], state["loss_scale_age"]


def largest_coefficient(rows: Sequence[Sample], *, every_rollout: bool) -> float:
    """Return about the largest derivative of the loss by the log-prob of a token. A loss for `every_rollout` has terms
    that do not shrink with the advantage, and those count like an advantage of 1."""
    least = 1.0 if every_rollout else 0.0
    advantages = [1.0 if row.advantage is None else np.abs(row.advantage).max(initial=least) for row in rows]
    largest = max(row.loss_weight * advantage for row, advantage in zip(rows, advantages, strict=True))
    return float(largest) or max(row.loss_weight for row in rows)
