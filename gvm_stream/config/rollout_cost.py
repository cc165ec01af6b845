"""Upper bounds on the cost of a rollout, in tokens. `extra_tokens` are those of a method's extra requests."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from gvm_stream.config import Config


def max_cost(config: Config, extra_tokens: int) -> int | None:
    """Return the maximum cost with the verdict; None if a judge or environments may add any amount."""
    judge = config.verifier.judge
    return None if judge.url and judge.token_cost else max_sampling_cost(config, extra_tokens)


def max_sampling_cost(config: Config, extra_tokens: int) -> int | None:
    """Return the maximum cost before the verdict; None if environments may add any amount."""
    if config.environment.second_cost or config.environment.turn_cost:
        return None
    return config.sampling.max_tokens + extra_tokens
