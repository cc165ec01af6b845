"""Input and output records of `stream_batches`."""

from __future__ import annotations

import math
from typing import Any, SupportsFloat, SupportsIndex

import msgspec

from gvm_stream.allocator.outcome_check import plain_scalar
from gvm_stream.allocator.types import ClosedGroup, Outcome, PromptId, Scored, Unscorable


class RolloutResult(msgspec.Struct, frozen=True):
    """Result of a rollout function that returns more than a reward. Numbers may be scalars of numpy or torch.

    Example:

    ```python
    from gvm_stream.allocator import RolloutResult

    token_ids = [17, 4, 2]
    result = RolloutResult(reward=True, response=token_ids, tokens=len(token_ids))
    ```

    Args:
        reward: A number or a truth value; None or NaN for no verdict, which never counts as a wrong answer.
        response: Any object. It comes back in the batch.
        tokens: Number of tokens generated. Without it, all rollouts cost the same.
        grad_sq_norm: ||grad log pi(response)||^2, or a proxy, in any unit. Without it, `tokens` stands in.
        success: Whether the response is right. None leaves it to `Settings.success_threshold`.
        truncated: Whether the response was cut off at the token limit.
    """

    reward: SupportsFloat | None
    response: Any = None
    tokens: SupportsIndex = 1
    grad_sq_norm: SupportsFloat | None = None
    success: bool | None = None
    truncated: bool = False


class WeightedRollout(msgspec.Struct, frozen=True, kw_only=True):
    """A rollout of a `TrainingBatch`."""

    prompt: PromptId
    response: Any
    """`RolloutResult.response`; None if the rollout function returned a bare reward."""
    reward: float
    factor: float
    """The loss of the batch is the sum of -factor * pi(response) / q(response), where q is the policy that sampled the
    response. The factor includes the baseline, the weight of the prompt and the mean over prompts. A rollout with 0 may
    be skipped."""
    lag: int
    """Number of batches that were committed since the rollout began, at most `Settings.max_lag`."""
    rollout_id: int
    """Id of the rollout in its group's members and for `OnlineAllocator.observe_grad_sq_norm`."""


class TrainingBatch(msgspec.Struct, frozen=True, kw_only=True):
    """A batch of `stream_batches`."""

    step: int
    """Number of the batch, from 0."""
    rollouts: tuple[WeightedRollout, ...]
    """The members of all groups, in their order. There is at least one."""
    groups: tuple[ClosedGroup, ...]
    """The group of each prompt, with the reason why its sampling stopped."""


def outcome_of(result: RolloutResult, seconds: float, oldest_version: int, newest_version: int) -> Outcome:
    """Return the outcome for `tell`, which checks its values."""
    reward, tokens = plain_scalar(result.reward), plain_scalar(result.tokens)
    if reward is None or (isinstance(reward, float) and math.isnan(reward)):
        return Unscorable(reason="no verdict", tokens=tokens, seconds=seconds)
    return Scored(
        reward=reward,
        tokens=tokens,
        seconds=seconds,
        oldest_version=oldest_version,
        newest_version=newest_version,
        grad_sq_norm=plain_scalar(result.grad_sq_norm),
        success=result.success,
        truncated=result.truncated,
    )
