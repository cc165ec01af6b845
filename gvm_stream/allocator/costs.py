"""The time that prompts, tokens and verdicts cost, for allocation by seconds instead of tokens."""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import NamedTuple, TypeVar

import msgspec
import numpy as np

from gvm_stream.allocator.arrays import Floats, Ints

T = TypeVar("T", float, Floats)


class Costs(msgspec.Struct, frozen=True, kw_only=True):
    """Seconds by which one more token, verdict or batch delays training.

    Example:

    ```python
    from gvm_stream.allocator import BatchAllocator, Costs, Settings

    costs = Costs(generated_token=0.02, prompt_token=0.002, trained_token=0.006)
    allocator = BatchAllocator(Settings(policy="elimination"), seed=0, costs=costs)
    allocator.set_prompt_tokens(["short", "long"], [40, 2000])
    ```

    Only their ratios matter. Where sampling and training take turns, these are the plain times; where they overlap,
    those of the side that waits count for little.

    Args:
        generated_token: Decoding of a response token.
        prompt_token: Prefill of a token that no other prompt of the batch shares, once for its group.
        verdict: Judging of a response.
        trained_token: Forward and backward pass of a prompt or response token that is trained on.
        batch: What a batch costs whatever its size: optimiser steps, weight updates, the prefix that all prompts share.
        trained_failures: Not seconds: the share of a trained group's rollouts without a positive advantage that are
            trained on, too. It is 1 for GRPO, and 0 if only accepted rollouts or those above the baseline are trained
            on.

    Raises:
        ValueError: Unless all are finite numbers of at least 0, and a rollout costs something.
    """

    generated_token: float
    prompt_token: float = 0.0
    verdict: float = 0.0
    trained_token: float = 0.0
    batch: float = 0.0
    trained_failures: float = 1.0

    def __post_init__(self) -> None:
        if not (is_amount(self.trained_failures) and self.trained_failures <= 1):
            raise ValueError(f"costs.trained_failures = {self.trained_failures!r:.40} must be a share from 0 to 1")
        for name in self.__struct_fields__:
            value = getattr(self, name)
            if not (is_amount(value)):
                raise ValueError(f"costs.{name} = {value!r:.40} must be a finite number of at least 0, in seconds")
            msgspec.structs.force_setattr(self, name, float(value))  # numpy's numbers could not be saved
        if not self.generated_token + self.verdict + self.batch:
            raise ValueError("costs.generated_token, costs.verdict and costs.batch are all 0; one must be above 0")


def is_amount(value: object) -> bool:
    """Return whether a value is a finite number of at least 0."""
    return isinstance(value, int | float | np.integer | np.floating) and 0 <= float(value) < math.inf


def check_costs(costs: Costs | None) -> Costs | None:
    if not isinstance(costs, Costs | None):
        raise ValueError(f"costs = {costs!r:.60}, expected Costs(generated_token=..., ...) or None")
    return costs


def check_prompt_tokens(tokens: Iterable[int], count: int) -> Ints:
    found = np.array(list(tokens))
    if found.shape != (count,) or (
        count and not (found.dtype.kind in "iu" and 0 <= found.min() <= found.max() < 2**31)
    ):
        raise ValueError(f"tokens must be {count} integers of at least 0, one for each prompt")
    return found.astype(np.int64)


class TimeModel(NamedTuple):
    """`Costs`, with the size of the batches that they are for."""

    costs: Costs
    group_size: int
    """Usual number of rollouts in a group."""
    batch_rollouts: float

    def seconds(self, prompt_tokens: T, rollouts: float, tokens: T, trained: T, failures: T | float = 0.0) -> T:
        """Return the expected seconds of groups. Every rollout bears the same share of the batch's cost.

        Args:
            prompt_tokens: Tokens of the prompt that other prompts do not share.
            rollouts: Size of the group.
            tokens: Mean length of a response, taken to be the same for successes and failures.
            trained: Probability that the group is trained on.
            failures: Probability that a rollout is in a trained group and has no positive advantage.
        """
        costs = self.costs
        each = costs.generated_token * tokens + costs.verdict + costs.batch / self.batch_rollouts
        training = costs.trained_token * trained * (prompt_tokens + rollouts * tokens)
        skipped = costs.trained_token * (1 - costs.trained_failures) * failures * rollouts * tokens
        return costs.prompt_token * prompt_tokens + rollouts * each + training - skipped
