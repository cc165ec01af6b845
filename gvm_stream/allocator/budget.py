"""Sampling budgets of a batch: a number of rollouts, a number of tokens, a variance to reach, or a price."""

from __future__ import annotations

import math

import msgspec


class Budget(msgspec.Struct, frozen=True, kw_only=True):
    """Base class of the budgets. `rollouts` is also the size of control groups, unless there is a variance to reach,
    and the mean number for policies that compute the numbers of rollouts themselves."""

    rollouts: float
    """Number of rollouts per prompt, on average."""


class Rollouts(Budget, frozen=True, kw_only=True, tag="rollouts"):
    """A step takes `rollouts` per prompt on average, exactly but for the rounding of control groups.

    Example:

    ```python
    from gvm_stream.allocator import Rollouts, Settings

    settings = Settings(budget=Rollouts(rollouts=8))
    ```

    Args:
        rollouts: Mean group size.
    """


class Tokens(Budget, frozen=True, kw_only=True, tag="tokens"):
    """A budget in generated tokens.

    Example:

    ```python
    from gvm_stream.allocator import Settings, Tokens

    settings = Settings(policy="neyman", budget=Tokens(tokens=4000, rollouts=8))
    ```

    Args:
        rollouts: Mean group size before any response length is known, and the size of control groups.
        tokens: Limit of a step's expected tokens per prompt, on average. A step takes more if `min_rollouts` cost more.
    """

    tokens: float


class Variance(Budget, frozen=True, kw_only=True, tag="variance"):
    """A step takes the fewest tokens that bring its gradient variance down to a target.

    The plan trusts its estimates. `Settings.variance_target` also checks the result, and corrects later batches.

    Example:

    ```python
    from gvm_stream.allocator import Settings, Variance

    settings = Settings(policy="neyman", budget=Variance(rollouts=8, relative=1.0))
    ```

    Args:
        rollouts: Size of the equal groups that the target refers to.
        relative: The target, as a multiple of the variance that these equal groups would give.
    """

    relative: float = 1.0


class Price(Budget, frozen=True, kw_only=True, tag="price"):
    """A step takes every rollout that lowers the variance by at least `price` per token.

    Example:

    ```python
    from gvm_stream.allocator import Price, Settings

    settings = Settings(policy="neyman", budget=Price(price=1e-3, rollouts=8))
    ```

    Args:
        rollouts: Mean group size before any response length is known, and the size of control groups.
        price: Least decrease of variance per token. `OnlineAllocator.price` shows its scale under another budget.
    """

    price: float


AnyBudget = Rollouts | Tokens | Variance | Price


TARGET_RANGE = (0.01, 100.0)
MAX_ROLLOUTS, HEADROOM = 32, 4


def uniform_size(rollouts: float, relative: float, offset: int = 1) -> float:
    """Return the size of equal groups that have `relative` times the variance of those of `rollouts`."""
    return offset + (rollouts - offset) / relative


def max_rollouts_for(rollouts: float, target: float) -> int:
    """Return the default of `max_rollouts` under a variance target."""
    return math.ceil(max(MAX_ROLLOUTS, rollouts, HEADROOM * uniform_size(rollouts, target)))


def divided(budget: AnyBudget, times: float, max_rollouts: float) -> AnyBudget:
    """Return the budget for a step with fewer prompts: each gets `times` as much, up to `max_rollouts` rollouts."""
    more = {"rollouts": min(times * budget.rollouts, max_rollouts)}
    if isinstance(budget, Tokens):
        more["tokens"] = times * budget.tokens
    return msgspec.structs.replace(budget, **more)


def check(budget: AnyBudget) -> None:
    """Raise ValueError for numbers that are not finite or not above 0."""
    for name, value in msgspec.structs.asdict(budget).items():
        if not (math.isfinite(value) and value > 0):
            raise ValueError(
                f"{type(budget).__name__.lower()} budget: {name} = {value} must be a finite number above 0"
            )
