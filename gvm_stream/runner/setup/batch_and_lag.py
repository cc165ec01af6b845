"""Decides on the batch size and the lag on GPUs.

While the longest response is generated, each other running rollout is followed by several more. They must all have a
place in the batches that the lag allows, or the engines run empty. But a batch teaches less the older its rollouts are,
so a longer lag has to save more time than it costs in learning.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from gvm_stream.common.gpu_info import Gpu
from gvm_stream.config import Config, recommended, step_budget
from gvm_stream.config.allocator_settings import capabilities_of
from gvm_stream.runner.lengths import LONG_RESPONSES, REASONING_MEAN, mean_length
from gvm_stream.runner.setup.draft import Draft
from gvm_stream.runner.setup.gpu_settings import fitted_batch_seconds, rollouts_in_engines

TAIL = 6
"""Length of the longest response over the mean, as in traces of Phi-4-reasoning (5.3) and Nemotron-Nano-9B (6.2). It is
less under a limit that leaves reasoning little room."""
MARGIN = 4 / 3
"""Factor on those places for weight updates, and for evaluations, during which engines keep older weights."""
USUAL_LAG, MAX_LAG = 4, 8
"""The lag that the batch is sized for, with one batch to spare, and the largest of all: prime-rl's default."""
LAG_COST = 0.15
"""Share of further batches that the same accuracy takes, for each batch of lag beyond the first (docs/results.md)."""
MAX_ROLLOUTS, MAX_CLUSTER_ROLLOUTS = 2048, 4096
"""Largest number of rollouts to which a batch grows with the engines, and for long responses on over eight GPUs."""
MIN_EPOCH = 8
"""Number of batches that the training prompts must still fill when a batch grows."""
MIN_BATCHES = 32
"""Number of batches for which a budget in epochs or tokens must still last when a batch grows for long responses."""
MAX_STALE_STEPS, MAX_STALE_STEPS_OF_DEFAULT = 16, 32
"""Greatest lag in optimiser steps: as many as DAPO makes on one batch (arXiv 2503.14476), and for the default recipe
with its trust region twice as many, at which a tiny model still learned."""
LAG, PROMPTS = "allocation.max_lag", "allocation.prompts_per_step"


def decide_pipeline(draft: Draft, gpus: Sequence[Gpu], prompts: int) -> None:
    """Revise the batch size and the lag for so many training `prompts`, unless they were given."""
    config = draft.config()
    if len(gpus) > 2 and PROMPTS not in draft.fixed:
        _grow_batch(draft, gpus, prompts)
    if config.sampling.max_tokens < LONG_RESPONSES:
        return
    if LAG not in draft.fixed:
        has_tail = config.sampling.max_tokens >= TAIL * REASONING_MEAN
        lag = _lag_that_fills(draft, gpus) if has_tail and len(gpus) > 2 else _lag_that_learns_fastest(draft, gpus)
        if lag > 1:
            draft.revise(LAG, lag, "batches that are trained on while the longest response is generated; calculated")
    if draft.given(LAG) and not capabilities_of(config.allocation).two_stage:
        draft.decide("allocation.carry_over", True, "groups with long responses join a later batch")


def learning_time(batch_s: float, lag: int) -> float:
    """Return the seconds in which a run with this lag learns as much as one batch teaches at a lag of 1."""
    return batch_s * (1 + LAG_COST * (lag - 1))


def _grow_batch(draft: Draft, gpus: Sequence[Gpu], prompts: int) -> None:
    config = draft.config()
    if config.sampling.max_tokens >= LONG_RESPONSES:
        most = MAX_CLUSTER_ROLLOUTS if len(gpus) > 8 else MAX_ROLLOUTS
        wanted = min(_places(draft, gpus) / (USUAL_LAG - 1), most)
        affordable = _budget_in_groups(config, prompts) / MIN_BATCHES
    else:
        wanted = min(rollouts_in_engines(draft, gpus, _mean_response(config), full=False), MAX_ROLLOUTS)
        affordable = math.inf
    group = config.allocation.usual_group
    size = math.ceil(min(wanted / group, prompts // MIN_EPOCH, affordable))
    if size > config.allocation.prompts_per_step:
        draft.revise(PROMPTS, size, f"{size * group:g} rollouts per batch, to fill the engines; untested at this size")


def _places(draft: Draft, gpus: Sequence[Gpu]) -> float:
    """Return the number of rollouts that full engines begin while the longest response is generated."""
    config = draft.config()
    response = _mean_response(config)
    return MARGIN * rollouts_in_engines(draft, gpus, response, full=True) * config.sampling.max_tokens / response


def _lag_that_fills(draft: Draft, gpus: Sequence[Gpu]) -> int:
    """Return the shortest lag that keeps the engines full. In the simulation of long responses, a shorter one leaves
    several GPUs idle for longer than `LAG_COST` is worth."""
    config = draft.config()
    batches = round(_places(draft, gpus) / step_budget(config.allocation))
    return min(batches, MAX_LAG if len(gpus) > 8 else USUAL_LAG, greatest_lag(config))


def _lag_that_learns_fastest(draft: Draft, gpus: Sequence[Gpu]) -> int:
    """Raise the lag for as long as the calculated time that it saves is worth its cost."""

    def time_at(lag: int) -> float:
        return learning_time(fitted_batch_seconds(draft, gpus, {LAG: lag}), lag)

    lag, best = 1, time_at(1)
    for longer in range(2, greatest_lag(draft.config()) + 1):
        time = time_at(longer)
        if time >= best:
            break
        lag, best = longer, time
    return lag


def greatest_lag(config: Config) -> int:
    is_default = config.run.recipe == recommended.NAME and config.learner.loss == "ppo_clip"
    steps = MAX_STALE_STEPS_OF_DEFAULT if is_default else MAX_STALE_STEPS
    return max(1, min(MAX_LAG, steps // config.learner.mini_batches))


def _mean_response(config: Config) -> float:
    return mean_length(config.sampling.max_tokens, 1 / TAIL)


def _budget_in_groups(config: Config, prompts: int) -> float:
    tokens = config.allocation.usual_group * _mean_response(config)
    return min(config.run.epochs * prompts or math.inf, config.run.expected_generated_tokens / tokens)
