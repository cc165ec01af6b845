"""Coefficients c_j of the rollouts of a prompt. The estimate of its gradient is sum_j c_j grad log pi(y_j).

Rewards and coefficients are [n], the rollouts of one group in *launch* order. The order matters if some rollouts are
left out: short responses finish first, and they are not right as often as long ones. `successes` [n] says which are
right; without it, those with a reward of at least 0.5.
"""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from gvm_stream.allocator.arrays import Bools, Floats
from gvm_stream.common.reward_signal import SAME_REWARD as SAME_REWARD
from gvm_stream.common.reward_signal import SUCCESS_REWARD


def success_mask(rewards: Floats, successes: Bools | None) -> Bools:
    return rewards >= SUCCESS_REWARD if successes is None else successes


def rloo(rewards: Floats, successes: Bools | None = None) -> Floats:
    """Return (r_j - mean of the others) / n, or 0 if the rewards do not differ. The expectation of the estimate is the
    gradient of the expected reward if n was fixed beforehand. Source: RLOO, arXiv 2402.14740."""
    r: list[float] = rewards.tolist()  # groups are small, so plain numbers are faster than arrays
    n = len(r)
    if n < 2 or max(r) - min(r) <= SAME_REWARD * max(map(abs, r)):
        return np.zeros(n)
    mean = sum(r) / n
    return np.array([(x - mean) / (n - 1) for x in r])


def weighted_rloo(rewards: Floats, weights: Floats) -> Floats:
    """Return w_j (r_j - weighted mean of the others), for weights that add up to 1. The expectation of the estimate is
    the gradient of the expected reward if each weight depends only on earlier rollouts. Later weights may depend on
    rollout j: their sum does not, and so neither does the expectation of its baseline."""
    if not rloo(rewards).any():
        return np.zeros(len(rewards))
    return np.asarray(weights * (rewards - weights @ rewards) / (1 - weights))


def raft(rewards: Floats, successes: Bools | None = None) -> Floats:
    """Return 1/s on each of s successes, or 0 if there is none. The expectation of the estimate is 1 - (1-p)^n times
    the gradient of log p. Source: GVM, arXiv 2505.02391, after RAFT, arXiv 2304.06767."""
    won = success_mask(rewards, successes)
    return won / max(int(won.sum()), 1)


def reinforce(rewards: Floats, successes: Bools | None = None) -> Floats:
    """Return 1/n on each success and 0 on the others. The expectation of the estimate is the gradient of p for any
    n >= 1 that was fixed beforehand. Source: REINFORCE, Williams 1992, for rewards of 0 and 1 and without a
    baseline."""
    return np.where(success_mask(rewards, successes), 1 / len(rewards), 0.0)


FIXED: dict[str, Callable[..., Floats]] = {"rloo": rloo, "raft": raft, "reinforce": reinforce}
"""Estimators by the names in `Settings.coefficient`, for groups whose number of rollouts was fixed beforehand."""
