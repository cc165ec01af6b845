"""Bounds on a measured learning rate, from published runs. They hold where the target KL has not been tested."""

from __future__ import annotations

import math
from typing import NamedTuple

from gvm_stream.learner.learning_rate.target_kl import BatchShape

TESTED_PARAMETERS, TESTED_TOKENS = 400e6, 128
"""Size of the model, and mean length of a response, below which the upper bound widens."""
ROLLOUTS, PARAMETERS = 128, 1.5e9
"""Rollouts per update, and size of the model, to which the published rates are scaled."""
LOWEST, HIGHEST = 3e-7, 4e-6
"""Working rates of AdamW for Qwen2.5-1.5B: that of SkyRL's GSM8K recipe, and that of 2-GRPO (arXiv 2510.00977)."""
LORA_FACTOR = 10
"""Rate of an adapter over that of whole weights."""
CEILING = 1e-2
"""Greatest rate of AdamW, however small the model is."""


class RateBounds(NamedTuple):
    start: float
    low: float
    high: float
    unmeasured: float
    """Highest rate to which updates lead that rounding hides."""
    advice: float
    """Highest rate to advise after an update that is too large to extrapolate from."""


def rate_bounds(batch: BatchShape) -> RateBounds:
    """Return the bounds for the updates of a batch. Published rates are scaled by the root of the rollouts per update,
    and the highest falls with the root of the model's size. Small models take far more on short responses."""
    learner, parameters = batch.learner, batch.parameters
    if ":" in learner.optimizer:  # its rates may have any scale
        return RateBounds(learner.base_lr, 0.0, 1.0, 1.0, math.inf)
    factor = (LORA_FACTOR if learner.lora_rank else 1) * math.sqrt(batch.rollouts / batch.updates / ROLLOUTS)
    low = LOWEST * factor
    published = min(max(low, HIGHEST * factor * math.sqrt(PARAMETERS / parameters)), CEILING)
    wider = max(1.0, (TESTED_PARAMETERS / parameters) ** 2 * TESTED_TOKENS / batch.tokens)
    start, high = math.sqrt(low * published), min(wider * published, CEILING)
    return RateBounds(start, low, high, min(wider * start, high), min(2 * published, high))
