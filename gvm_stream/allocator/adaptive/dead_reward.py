"""Keeps a reward that rejects or accepts everything from training the model.

Against the estimated pass rate, each failure has a negative advantage, so a reward that has stopped working would push
down whatever the model writes. A batch with only one outcome therefore gets the leave-one-out baseline, under which
equal rewards have no advantage. If the reward does work, this shrinks a prompt's expected gradient, but does not turn
it: the mean gradient of its failures, or of its successes, lies along the gradient of its pass rate.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec
import numpy as np
from msgspec import structs

from gvm_stream.allocator.coefficients import weighted_rloo
from gvm_stream.allocator.types import ClosedGroup

MIN_STREAK = 8
"""Number of equal outcomes in a row that are not put down to chance. A smaller batch counts together with those before
it."""


class Streak(msgspec.Struct, frozen=True):
    """Number of rollouts in the newest batches that had only failures, or only successes. One of the two is 0."""

    failures: int = 0
    successes: int = 0

    def after(self, batch: Sequence[ClosedGroup]) -> Streak:
        failures, successes = sum(group.failures for group in batch), sum(group.successes for group in batch)
        return Streak(0 if successes else self.failures + failures, 0 if failures else self.successes + successes)

    @property
    def is_suspect(self) -> bool:
        return max(self.failures, self.successes) >= MIN_STREAK


def with_leave_one_out(group: ClosedGroup) -> ClosedGroup:
    """Return the group with the leave-one-out baseline, and without subsampling."""
    weights = np.array([member.weight for member in group.members])
    if not weights.any():  # it has that baseline already
        return group
    coefficients = weighted_rloo(np.array([member.reward for member in group.members], float), weights)
    members = (
        structs.replace(member, coefficient=coefficient, weight=0.0, train_prob=1.0)
        for member, coefficient in zip(group.members, coefficients.tolist(), strict=True)
    )
    return structs.replace(group, members=tuple(members))
