"""TRL's `scale_rewards` and `multi_objective_aggregation` for prompts with different numbers of rollouts.

What TRL does within a group is done over all rollouts of a prompt. If all prompts have equally many, the advantages are
those of TRL with groups of that size. Arrays are [N], in the order of the generation batch; NaN is no reward.
"""

from __future__ import annotations

import numpy as np

from gvm_stream.allocator.arrays import Floats, Ints

EPSILON = 1e-4
"""Epsilon that TRL adds to a standard deviation before it divides by it."""


def summed(parts: Floats, weights: Floats) -> Floats:
    """Return the weighted sum of the rewards [F, N] of F functions, NaN where none has given one."""
    return np.where(np.isnan(parts).all(axis=0), np.nan, weights @ np.where(np.isnan(parts), 0, parts))


def sum_then_normalize(advantages: Floats, rewards: Floats, prompts: Ints, scale_rewards: str) -> Floats:
    """Bring the allocator's leave-one-out `advantages` to the scale of TRL, whose baseline includes the rollout itself
    and which does not make up for rollouts without a reward."""
    sizes, scored = np.bincount(prompts), np.bincount(prompts, ~np.isnan(rewards))
    found: Floats = advantages * (1 - 1 / sizes.mean()) * ((scored - 1) / (sizes - 1))[prompts]
    if scale_rewards == "none":
        return found
    return found / _moments(rewards, prompts if scale_rewards == "group" else np.zeros_like(prompts))[1]


def with_common_scale(advantages: Floats, rewards: Floats, gap: float, scale_rewards: str) -> Floats:
    """Scale the advantages of the adaptive rule, whose groups are too small for standard deviations of their own. The
    divisor is that of the batch, and at least that of a prompt with the pass rate 1/2 and this `gap` between rewards.
    So a batch with equal rewards keeps its small advantages."""
    if scale_rewards == "none":
        return advantages
    deviation = float(_moments(rewards, np.zeros(len(rewards), np.int64))[1][0])
    return advantages / max(deviation, gap / 2)


def normalize_then_sum(parts: Floats, weights: Floats, prompts: Ints) -> Floats:
    """Return advantages that still have to be multiplied by the allocator's weights."""
    total = summed(np.array([_standardized(part, prompts) for part in parts]), weights)
    sizes = np.bincount(prompts)
    # A baseline over n rollouts that includes the rollout itself shrinks the gradient by 1 - 1/n.
    alike: Floats = (1 - 1 / sizes.mean()) / (1 - 1 / sizes[prompts])
    return alike * np.nan_to_num(_standardized(total, np.zeros_like(prompts)))


def _standardized(values: Floats, groups: Ints) -> Floats:
    mean, deviation = _moments(values, groups)
    return (values - mean) / deviation


def _moments(values: Floats, groups: Ints) -> tuple[Floats, Floats]:
    """Return the mean of the group of each value, and its standard deviation plus `EPSILON`."""
    count = np.bincount(groups, ~np.isnan(values))
    mean = (np.bincount(groups, np.nan_to_num(values)) / np.maximum(count, 1))[groups]
    variance = np.bincount(groups, np.nan_to_num(values - mean) ** 2) / np.maximum(count - 1, 1)
    return mean, np.sqrt(variance)[groups] + EPSILON
