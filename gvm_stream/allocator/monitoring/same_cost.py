"""The uniform groups that would have cost as much as a batch, which are the fair reference for its variance.

They have the same prompts with the same weights, one size for all, and the leave-one-out baseline. They are trained on
whole if their rewards differ, and otherwise not at all. Their size follows from the cost, and their variance from the
batch's own rollouts. So the comparison is about group sizes, baseline and subsampling. What the choice of prompts
gains is measured in `signal.py`.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import count, takewhile
from typing import NamedTuple

import numpy as np

from gvm_stream.allocator.arrays import Floats
from gvm_stream.allocator.costs import TimeModel
from gvm_stream.allocator.statistics.sampling_variance import SampledGroup
from gvm_stream.allocator.types import ClosedGroup

PAIR = 2
"""Smallest group with a leave-one-out baseline."""
TOLERANCE = 0.15
"""Relative difference from the variance of uniform groups, or from a target, that counts as none."""


class SpentGroup(NamedTuple):
    """A group of a committed batch that has members."""

    closed: ClosedGroup
    sampled: SampledGroup
    norms: Floats
    """Squared gradient norms of the members."""
    prompt_tokens: float
    unused_tokens: int
    """Tokens of the scored rollouts that are no members. Uniform groups would lack as many verdicts, so rollouts
    without one count on neither side."""


class UniformGroups(NamedTuple):
    rollouts: float
    """Their size. Below 2, they are pairs for only some of the prompts."""
    variance: float
    """Their sampling variance, in the unit of `GroupVariance`."""


def uniform_at_same_cost(groups: Sequence[SpentGroup], time: TimeModel) -> UniformGroups:
    """Return the uniform groups that cost as much as `groups`, of which there is at least one."""
    rollouts = _affordable_size(groups, time)
    size = max(rollouts, PAIR)
    variance = sum(group.closed.weight**2 * group.sampled.uniform_variance(group.norms, size) for group in groups)
    return UniformGroups(rollouts, variance * size / rollouts)


def _affordable_size(groups: Sequence[SpentGroup], time: TimeModel) -> float:
    """Return the size at which uniform groups cost as much as these. Between whole sizes, the cost is interpolated."""
    spent = sum(_cost(group, time) for group in groups)
    prompt_tokens = np.array([group.prompt_tokens for group in groups])
    lengths = np.array([_mean_length(group.closed) for group in groups])
    below, cost_below = 0, 0.0
    for size, trained in _chances_of_training([group.closed for group in groups]):
        cost = float(time.seconds(prompt_tokens, size, lengths, trained).sum())
        if cost >= spent:
            return below + (size - below) * (spent - cost_below) / (cost - cost_below)
        below, cost_below = size, cost
    raise AssertionError("the sizes have no end")


def _cost(group: SpentGroup, time: TimeModel) -> float:
    closed = group.closed
    rollouts = len(closed.members) + len(closed.unused)
    tokens = _mean_length(closed) * len(closed.members) + group.unused_tokens
    sampling = time.seconds(group.prompt_tokens, rollouts, tokens / rollouts, trained=0.0)
    trained = [member.tokens for member in closed.members if member.coefficient]
    if not trained:
        return sampling
    return sampling + time.costs.trained_token * (group.prompt_tokens + sum(trained))


def _mean_length(group: ClosedGroup) -> float:
    """Return the mean tokens of a member. It is at least 1, so that every rollout costs something."""
    return max(sum(member.tokens for member in group.members) / len(group.members), 1.0)


def _chances_of_training(groups: Sequence[ClosedGroup]) -> Iterator[tuple[int, Floats]]:
    """Yield each size from 2 on, with the probabilities [groups] that the rewards of so many rollouts differ. The first
    rollouts are those that were sampled, and further ones follow the posterior of the pass rate."""
    known = np.array([len(group.members) for group in groups])
    leading = np.array([_leading_equal_rewards(group) for group in groups])
    prior_of_first = np.array([group.prior[0 if group.members[0].accepted else 1] for group in groups])
    prior_total = np.array([sum(group.prior) for group in groups])
    all_equal = np.ones(len(groups))
    for size in count(PAIR):
        like_the_others = (prior_of_first + size - 1) / (prior_total + size - 1)
        all_equal = all_equal * np.where(size <= known, size <= leading, like_the_others)
        yield size, 1 - all_equal


def _leading_equal_rewards(group: ClosedGroup) -> int:
    first = group.members[0].reward
    return len(list(takewhile(lambda member: member.reward == first, group.members)))
