"""Chooses the prompts of a step: the next ones of the epoch (as many as the policy asks for), the policy's own pick, or
a weighted random draw."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from gvm_stream.allocator.budget import divided
from gvm_stream.allocator.planner import PlannedGroup, Planner
from gvm_stream.allocator.prompts import Prompts

SAMPLE = 512
"""Size of the sample of prompts from which the number of prompts per step is decided. With a million prompts, reading
all of them would take longer than planning."""


def plan_step(
    planner: Planner, prompts: Prompts, step: int, version: int, busy: Callable[[int], bool]
) -> list[PlannedGroup]:
    """Return the planned groups of a step; none if no prompt can be sampled. `busy` tells whether a prompt has an open
    group."""
    settings = planner.settings
    count, chosen, budget, selection = settings.prompts_per_step, None, None, None

    def next_prompts(count: int) -> list[int]:
        return prompts.next(count, version, settings.readmit_versions, busy, frozenset())

    if planner.selector is not None:
        candidates = np.array(next_prompts(planner.selector.candidates_for(count)), np.int64)
        if not len(candidates):
            return []
        selection = planner.draw(candidates, count, *prompts.strata.of(candidates), step, version)
        chosen = candidates[selection.indices].tolist()
    elif planner.capabilities.picks_prompts:
        chosen = planner.select(prompts.candidates(count, version, settings.readmit_versions, busy), step, version)
    if chosen is None:
        if planner.capabilities.sets_prompt_count:
            count, budget = planner.share(prompts.coming(SAMPLE), step, version)
        chosen = next_prompts(count)
        if budget is not None and 0 < len(chosen) < count:
            budget = divided(budget, count / len(chosen), settings.max_rollouts)
    return planner.plan(chosen, step, version, budget, selection) if chosen else []
