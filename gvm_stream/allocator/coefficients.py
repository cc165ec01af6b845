"""Coefficients c_j of the rollouts of a prompt. The estimate of its gradient is sum_j c_j grad log pi(y_j).

Rewards and coefficients are [n], the rollouts of one group in *launch* order. The order matters if some rollouts are
left out: short responses finish first, and they are not right as often as long ones. `successes` [n] says which are
right; without it, those with a reward of at least 0.5.
"""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from gvm_stream.allocator.arrays import Bools, Floats
from gvm_stream.allocator.stopping import StoppingRule, balanced
from gvm_stream.reward_signal import SAME_REWARD as SAME_REWARD
from gvm_stream.reward_signal import SUCCESS_REWARD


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


def accepted(rewards: Floats, rule: StoppingRule, successes: Bools | None = None) -> Floats:
    """Return p/s on each of s successes, where p = `rule.p_hat((s, f))`. The expectation of the estimate is the
    gradient of p under every `StoppingRule`. Raise the errors of `p_hat`."""
    won = success_mask(rewards, successes)
    s = int(won.sum())
    return np.where(won, rule.p_hat((s, len(won) - s)) / max(s, 1), 0.0)


def class_conditional(rewards: Floats, rule: StoppingRule, successes: Bools | None = None) -> Floats:
    """Return the leave-one-out estimator of the first two rollouts, averaged over all orders in which the rule would
    have ended with these rollouts. Its expectation is the gradient of the expected reward under every `StoppingRule`.

    For rewards of 0 and 1 it is +q/s on each of s successes and -q/f on each of f failures, where q = `rule.q_hat((s,
    f))`. Raise the errors of `q_hat`.
    """
    won = success_mask(rewards, successes)
    s = int(won.sum())
    counts = s, len(won) - s
    q = rule.q_hat(counts)
    coefficients = np.zeros(len(won))
    for members in (won, ~won):
        own, others = rewards[members], rewards[~members]
        if len(own) and len(others):
            coefficients[members] = q * (own - others.sum() / len(others)) / len(own)
        if (within := rloo(own)).any():
            p = rule.p_hat(counts)
            coefficients[members] += ((p if members is won else 1 - p) - q) * within
    return coefficients


def pool_baseline(rewards: Floats, keep: int, successes: Bools | None = None) -> Floats:
    """Return (r_j - mean of the whole pool) / keep on the first `balanced(keep, ...)` rollouts of each class, and 0 on
    the others. `stopping.implied_objective` computes what this does to the objective. Source: the released code of
    Reinforce-Ada, arXiv 2510.04996."""
    advantages: Floats = rewards - rewards.mean()
    return np.where(_class_weights(rewards, keep, successes) > 0, advantages / keep, 0.0)


def down_sample(coefficients: Floats, rewards: Floats, keep: int, successes: Bools | None = None) -> Floats:
    """Return coefficients with the same expectation of which at most `keep` differ from 0: those of the first
    `balanced(keep, ...)` rollouts of each class, times class size / number kept (Horvitz and Thompson, JASA 1952).
    Raise ValueError if `keep` < 2, which would leave out a class."""
    if keep < 2:
        raise ValueError(f"keep = {keep} must be at least 2, one rollout of each class")
    return coefficients * _class_weights(rewards, keep, successes)


def _class_weights(rewards: Floats, keep: int, successes: Bools | None = None) -> Floats:
    """Return class size / number kept on the kept rollouts, and 0 on the others."""
    won = success_mask(rewards, successes)
    s = int(won.sum())
    f = len(won) - s
    kept_s, kept_f = balanced(keep, (s, f))
    on_successes = (won.cumsum() <= kept_s) * (s / max(kept_s, 1))
    on_failures = ((~won).cumsum() <= kept_f) * (f / max(kept_f, 1))
    return np.where(won, on_successes, on_failures)
