"""Computes the group sizes that minimise a batch's gradient variance within a budget, from each prompt's variance."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from gvm_stream.allocator.arrays import Floats, Ints
from gvm_stream.allocator.budget import AnyBudget, Price, Rollouts, Tokens, Variance
from gvm_stream.allocator.policies.stopping_rule import StoppingRule

SLACK = 1e-9
"""Relative tolerance when sums of floats are compared with a budget."""


class Plan(NamedTuple):
    """The group sizes that `Policy.plan` returns for the B prompts of a batch.

    Example:

    ```python
    import numpy as np
    from gvm_stream.allocator import Plan

    plan = Plan(rollouts=np.array([4, 12]), price=np.nan)
    ```

    Args:
        rollouts: Number of rollouts to launch for each prompt, [B]; with rules, the size of the first round.
        price: Decrease of variance per token of the last rollout granted; NaN where no price is involved.
        rules: Sequential and reference designs: the stopping rule of every group. None if a group ends after
            `rollouts`.
    """

    rollouts: Ints
    price: float
    rules: tuple[StoppingRule, ...] | None = None


def allocate(
    values: Floats, cost: Floats, budget: AnyBudget, *, min_rollouts: int, max_rollouts: int, offset: int
) -> Plan:
    """Return the rollouts n per prompt [B], within the bounds and the budget, that minimise sum_i values_i / (n_i -
    offset).

    `values` [B] are variances per rollout, `cost` [B] expected tokens per rollout, above 0. Beyond `min_rollouts`,
    rollouts are granted in the order of how much they lower the variance, values / ((n - offset)(n - offset + 1)): per
    rollout for a budget in rollouts, otherwise per token. The first one that the budget does not cover ends this. For
    rollouts the result is exact (Fox 1966); for tokens, no plan that takes as few as this one has less variance. Ties
    go to the prompt with fewer rollouts, then to the earlier one. Prompts of value 0 come last, and get equal numbers,
    so the plan is uniform if all values are 0.

    The price is the least decrease of variance per token of any prompt's last rollout, NaN if all have only
    `min_rollouts`. Raise ValueError for a budget out of reach, a `min_rollouts` that is not above `offset`, and values
    that are negative or not finite.
    """
    if min_rollouts <= offset:
        raise ValueError(f"a prompt needs at least {offset + 1} rollouts, not {min_rollouts}")
    if not np.all(np.isfinite(values)) or np.any(values < 0):
        raise ValueError("the value of a prompt must be a finite number of at least 0")
    count = len(values)
    low, high = min_rollouts - offset, max_rollouts - offset  # from here on, m stands for n - offset
    per_token = values / cost
    match budget:
        case Rollouts(rollouts=mean):
            total = round(mean * count)
            _check_total(total, count, min_rollouts, max_rollouts)
            m = _grant(values, lambda i, m: m.astype(np.float64), total - count * min_rollouts, low, high)
        case Tokens(tokens=mean):
            spare = count * mean * (1 + SLACK) - min_rollouts * float(cost.sum())
            if spare < 0:
                needed = min_rollouts * cost.mean()
                raise ValueError(
                    f"{mean:g} tokens per prompt do not pay for {min_rollouts} rollouts each: {needed:g} would"
                )
            m = _grant(per_token, lambda i, m: cost[i] * m, spare, low, high)
        case Variance(rollouts=mean, relative=relative):
            variance = float(values.sum())
            target = relative * variance / min(max(mean - offset, low), high) * (1 + SLACK)
            if variance / high > target:
                raise ValueError(
                    f"{relative:g} times the variance of {mean:g} rollouts each is out of reach with at most "
                    f"{max_rollouts}"
                )
            # The first rollout that uses up `excess` is still needed.
            excess = variance / low - target
            m = _grant(per_token, lambda i, m: -values[i] / m, np.nextafter(excess, -np.inf), low, high, one_more=True)
        case Price(price=price):
            m = _sizes_at_price(per_token, np.nextafter(price, 0), low, high)
    return Plan(m + offset, _price(per_token, m, low))


def round_to_sum(shares: Floats, total: int, min_rollouts: int, max_rollouts: int) -> Ints:
    """Return integers [B] from `min_rollouts` to `max_rollouts` with the sum `total`, as proportional to `shares` [B]
    as the bounds allow. The largest remainders are rounded up; of equal ones, the first. Prompts with a share of 0 get,
    in equal parts, what the others cannot take.

    Raise ValueError for a sum out of reach, and for shares that are negative or not finite.
    """
    if not np.all(np.isfinite(shares)) or np.any(shares < 0):
        raise ValueError("a share must be a finite number of at least 0")
    _check_total(total, len(shares), min_rollouts, max_rollouts)
    shares = _zeros_last(shares, 1e-9 / max_rollouts)
    # The sum grows with the scale, so bisection finds the scale to the last bit.
    low, high = 0.0, max_rollouts / shares.min()
    while low < (scale := (low + high) / 2) < high:
        if np.clip(scale * shares, min_rollouts, max_rollouts).sum() <= total:
            low = scale
        else:
            high = scale
    exact = np.clip(low * shares, min_rollouts, max_rollouts)
    integers = exact.astype(np.int64)
    remainders = (exact - integers).round(9)  # so that remainders that differ only by rounding are equal
    up = np.argsort(-remainders, kind="stable")[: total - integers.sum()]
    integers[up] += 1
    return integers


def _check_total(total: int, count: int, min_rollouts: int, max_rollouts: int) -> None:
    if not count * min_rollouts <= total <= count * max_rollouts:
        raise ValueError(
            f"{total} rollouts cannot be spread over {count} prompts with {min_rollouts} to {max_rollouts} each"
        )


def _zeros_last(values: Floats, factor: float) -> Floats:
    """Return the values scaled to below 1 (by a power of two, so that ties stay ties). Those that are 0 or too small to
    compute with are replaced by the least other one times `factor`; all are 1 if there is no other one."""
    if not values.any():
        return np.ones(len(values))
    scaled = np.ldexp(values, -np.frexp(values.max())[1])
    positive = scaled > 1e-150
    return np.asarray(np.where(positive, scaled, scaled[positive].min() * factor))


def _grant(
    per: Floats,
    use: Callable[[Ints, Ints], Floats],
    amount: float,
    low: int,
    high: int,
    *,
    one_more: bool = False,
) -> Ints:
    """Return m [B] after granting rollouts in the order of per / (m (m + 1)) for as long as they use at most `amount`,
    and one more if `one_more` is set. The first m rollouts of prompts i use `use(i, m)`, up to a constant.

    The plan is made of all rollouts worth more than some price and a few at that price. Bisection on the price narrows
    these down to about one per prompt, and only those are sorted.
    """
    prompts = np.arange(len(per))
    inner, outer = np.full(len(per), low), np.full(len(per), high)

    def used(m: Ints) -> float:
        return float((use(prompts, m) - use(prompts, np.full_like(m, low))).sum())

    if amount < 0:
        return inner
    if used(outer) <= amount:
        return outer
    per = _zeros_last(per, 1 / (high + 1) ** 2)
    cheap, dear = per.min() / (high + 1) ** 2, per.max()
    while (outer - inner).sum() > len(per):
        price = math.sqrt(cheap * dear)
        m = _sizes_at_price(per, price, low, high)
        if used(m) <= amount:
            inner, dear = m, price
        else:
            outer, cheap = m, price
    between = outer - inner
    i = np.repeat(prompts, between)
    m = np.arange(len(i)) + np.repeat(outer - np.cumsum(between), between)
    order = np.lexsort((m, -per[i] / (m * (m + 1))))
    i, m = i[order], m[order]
    running = used(inner) + np.cumsum(use(i, m + 1) - use(i, m))
    granted = np.searchsorted(running, amount, side="right") + one_more
    return np.asarray(inner + np.bincount(i[:granted], minlength=len(per)))


def _sizes_at_price(per: Floats, price: float, low: int, high: int) -> Ints:
    """Return m [B] after granting every rollout with per / (m (m + 1)) > price."""
    root = np.sqrt(per / price + 0.25) - 0.5
    m: Ints = np.clip(np.ceil(root) - 1, low, high).astype(np.int64)
    for _ in range(2):  # the rounding of the root leaves m too low by at most 2
        m += (m < high) & (per / (m * (m + 1)) > price)
    return m


def _price(per_token: Floats, m: Ints, low: int) -> float:
    granted = m > low
    if not granted.any():
        return math.nan
    m = m[granted]
    return float((per_token[granted] / (m * (m - 1))).min())
