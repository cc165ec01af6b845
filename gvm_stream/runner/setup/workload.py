"""Estimates, before anything is sampled, how long a run is and what a held-out prompt costs in it."""

from __future__ import annotations

import math
from typing import NamedTuple

from gvm_stream.config import UNLIMITED_STEPS, Config, RunSection
from gvm_stream.runner.lengths import mean_length

CPU_SPEED, GPU_SPEED = 3e10, 4e12
"""Assumed tokens per second times the parameters of the model. Only the order of magnitude matters."""
MIN_BATCH_S = 0.25
USUAL_GROUP = 4
"""Group size for estimates of time. It is not the run's, so that all recipes are evaluated on the same prompts."""
LEARNER_PASSES = 3
"""Cost of a forward and a backward pass, in forward passes."""


class Workload(NamedTuple):
    steps: int
    rollouts: float
    """Number of rollouts in a batch."""
    prompt_cost: float = 1.0
    """Cost of the first sample of a held-out prompt, in training rollouts: by tokens or by time, whichever is more."""
    batch_s: float = 0.0
    """Calculated time of a batch on GPUs; 0 if it is not known."""


def estimate_workload(
    config: Config, *, prompts: int, prompt_tokens: float, size: float, gpu: bool, batch_s: float = 0.0
) -> Workload:
    """Return the workload for so many training `prompts` of a mean length, and a model of `size` parameters."""
    run, allocation = config.run, config.allocation
    response = mean_length(config.sampling.max_tokens)
    group = allocation.usual_group
    if allocation.budget == "tokens":
        group = max(1, allocation.tokens_per_prompt / response)
    rollouts = allocation.prompts_per_step * group
    seconds = rollouts * (prompt_tokens / USUAL_GROUP + response) * size / (GPU_SPEED if gpu else CPU_SPEED)
    ends = (
        run.steps if run.steps < UNLIMITED_STEPS else 0,
        run.epochs * prompts / allocation.prompts_per_step,
        run.expected_generated_tokens / (rollouts * response),
        run.max_seconds / max(batch_s or seconds, MIN_BATCH_S),
        run.max_judge_calls / (allocation.prompts_per_step if config.verifier.judge.mode == "rank" else rollouts),
        run.max_judge_tokens / (rollouts * (prompt_tokens + response)),
    )
    steps = min((end for end in ends if 0 < end < math.inf), default=RunSection().steps)
    trained = LEARNER_PASSES * (prompt_tokens / group + response)  # a group shares its prompt
    return Workload(math.ceil(steps), rollouts, max(1, (prompt_tokens + response) / trained), batch_s)
