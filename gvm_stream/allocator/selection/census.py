"""How many prompts are active, solved and hopeless, and how well the allocator knows them."""

from __future__ import annotations

from functools import lru_cache

import msgspec
import numpy as np

from gvm_stream.allocator.arrays import Ints
from gvm_stream.allocator.planner import Planner
from gvm_stream.allocator.policies.elimination import STATES, Elimination

MAX_COUNTED = 8192
"""Of more prompts, so many are looked at, always the same ones."""


class Census(msgspec.Struct, frozen=True, kw_only=True):
    prompts: dict[str, int]
    """Number of prompts by state."""
    skipped_tokens: dict[str, int]
    """Expected tokens of all visits that were passed over so far, by the state of their prompt at the time."""
    calibration_error: float | None
    """Mean distance between expected and observed acceptance, over ten ranges of the expected one."""
    variance: float | None
    variance_target: float | None
    """As in `OnlineAllocator`; None while they are not known."""


def states_of(planner: Planner, prompts: Ints, version: int) -> Ints:
    """Return the index into `STATES` of each prompt. Under another policy, it is what `elimination` would say."""
    policy = planner.selector.policy if planner.selector else Elimination()
    return policy.states(
        planner.estimates.posterior(prompts, version), planner.estimates.visits(prompts), planner.grades(prompts)
    )


def count_states(planner: Planner, size: int, version: int) -> dict[str, int]:
    states = states_of(planner, counted(size), version)
    ends = np.rint(np.bincount(states, minlength=len(STATES)).cumsum() * size / max(len(states), 1))
    return dict(zip(STATES, np.diff(ends, prepend=0).astype(int).tolist(), strict=True))


@lru_cache(maxsize=2)
def counted(size: int) -> Ints:
    """Return the indices of the prompts that stand for all `size`."""
    return np.sort(np.random.default_rng(0).choice(size, min(size, MAX_COUNTED), replace=False))
