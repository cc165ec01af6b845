"""Counts of active, solved and hopeless prompts, and the calibration of their estimates, for status and reports."""

from __future__ import annotations

from functools import lru_cache

import msgspec
import numpy as np

from gvm_stream.allocator.arrays import Ints
from gvm_stream.allocator.monitoring.sampling import BatchSampling
from gvm_stream.allocator.planner import GroupPlanner
from gvm_stream.allocator.prompts import Prompts
from gvm_stream.allocator.selection.states import ACTIVE, STATES

MAX_COUNTED = 8192
"""Maximum number of prompts that are counted. Of a larger pool, a fixed sample of this size is used."""


class Census(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    prompts: dict[str, int]
    """Number of prompts by state."""
    skipped_tokens: dict[str, int]
    """Expected tokens of the groups of all candidates skipped so far, by the state of the prompt at the time."""
    calibration_error: float | None
    """Mean absolute difference between predicted and observed pass rates, over ten bins of the prediction."""
    variance: float | None
    variance_target: float | None
    """Target of the gradient variance, as in `OnlineAllocator`; None while it is not known."""
    sampling: BatchSampling | None = None
    """Sampling statistics of the newest committed batch."""
    curriculum_strength: float | None = None
    """Strength of the curriculum of `adaptive`, from 0 to 1; None if there is none."""
    spent_tokens: dict[str, int] = {}
    """Tokens of the newest committed batch, by the state of their prompts after it."""


def shown_states(planner: GroupPlanner, prompts: Ints, version: int) -> Ints:
    """Return the index into `STATES` of each prompt. A prior alone does not make one solved or hopeless."""
    return np.where(planner.estimates.groups(prompts) > 0, planner.states(prompts, version), ACTIVE)


def count_states(planner: GroupPlanner, prompts: Prompts, version: int) -> dict[str, int]:
    size = prompts.pool_size
    states = shown_states(planner, prompts.in_pool(counted(size)), version)
    ends = np.rint(np.bincount(states, minlength=len(STATES)).cumsum() * size / max(len(states), 1))
    return dict(zip(STATES, np.diff(ends, prepend=0).astype(int).tolist(), strict=True))


def tokens_by_state(planner: GroupPlanner, prompts: Ints, tokens: Ints, version: int) -> dict[str, int]:
    if not len(prompts):
        return {}
    sums = np.bincount(planner.states(prompts, version), tokens, len(STATES))
    return dict(zip(STATES, sums.astype(int).tolist(), strict=True))


@lru_cache(maxsize=2)
def counted(size: int) -> Ints:
    """Return the indices of the fixed sample that represents a pool of `size` prompts."""
    return np.sort(np.random.default_rng(0).choice(size, min(size, MAX_COUNTED), replace=False))
