"""Bounds on a measured learning rate, from published runs. They hold where the target KL has not been tested."""

from __future__ import annotations

import math
from typing import NamedTuple

from gvm_stream.config import LearnerSection

TESTED_PARAMETERS, TESTED_TOKENS = 400e6, 128
"""Largest model, and largest mean length of a response, for which the target KL alone decides."""
ROLLOUTS, PARAMETERS = 128, 1.5e9
"""Rollouts per update, and size of the model, to which the published rates are scaled."""
LOWEST, HIGHEST = 3e-7, 4e-6
"""Working rates of AdamW for Qwen2.5-1.5B: that of SkyRL's GSM8K recipe, and that of 2-GRPO (arXiv 2510.00977)."""
LORA_FACTOR = 10
"""Rate of an adapter over that of whole weights."""
SAFE, CEILING = 1e-6, 1e-2
"""First and greatest rate of AdamW where no published rate applies."""


class RateBounds(NamedTuple):
    start: float
    low: float
    high: float
    advice: float = math.inf
    """Highest rate to advise after an update that is too large to extrapolate from."""


def rate_bounds(learner: LearnerSection, parameters: int, response_tokens: float, rollouts: float) -> RateBounds:
    """Return the bounds for updates on this number of `rollouts`. Published rates are scaled by the root of that
    number, and the highest falls with the root of the model's size."""
    if ":" in learner.optimizer:  # its rates may have any scale
        return RateBounds(SAFE, 0.0, 1.0)
    adapter = LORA_FACTOR if learner.lora_rank else 1
    factor = adapter * math.sqrt(rollouts / ROLLOUTS)
    low = LOWEST * factor
    high = min(max(low, HIGHEST * factor * math.sqrt(PARAMETERS / parameters)), CEILING)
    if parameters <= TESTED_PARAMETERS and response_tokens <= TESTED_TOKENS:
        return RateBounds(
            SAFE * adapter, 0.0, CEILING, 2 * high
        )  # small models have taken more than the published rates
    return RateBounds(low, low, high, high)
