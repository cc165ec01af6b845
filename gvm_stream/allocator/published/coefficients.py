"""Coefficients of groups that end by a stopping rule, or of which only some rollouts are trained on. The conventions
are those of `allocator/coefficients.py`."""

from __future__ import annotations

import numpy as np

from gvm_stream.allocator.arrays import Bools, Floats
from gvm_stream.allocator.coefficients import FIXED, rloo, success_mask
from gvm_stream.allocator.policies.base import Coefficient
from gvm_stream.allocator.policies.stopping_rule import StoppingRule
from gvm_stream.allocator.published.stopping import balanced


def of_planned_group(estimator: Coefficient, keep: int | None, rewards: Floats, successes: Bools) -> Floats:
    """Return the coefficients of a group whose size was fixed beforehand, and of which `keep` are trained on."""
    if not len(rewards):
        return np.zeros(0)
    coefficients = FIXED[estimator](rewards, successes)
    return coefficients if keep is None else down_sample(coefficients, rewards, keep, successes)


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
