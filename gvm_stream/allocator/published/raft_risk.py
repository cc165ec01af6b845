"""The risk of the RAFT estimator with finitely many rollouts, and the rule that stops when it is not worth lowering.

RAFT estimates grad log p = mu, the mean score of accepted rollouts, by the mean over the k accepted of n rollouts, and
by 0 if there is none. With E = E ||score||^2 of an accepted rollout and rho = ||mu||^2 / E its signal share,

    E ||estimate - mu||^2 / E = (1 - rho) E[1/k; k >= 1] + rho (1 - p)^n,

which is a variance and a squared bias. The value by which GVM allocates, E/(n p) (arXiv 2505.02391), is its limit for n
p >> 1. Where n p is below about one, the risk is not convex in n: the first accepted rollout adds more noise than it
removes bias, so rollouts are worth their cost in blocks or not at all.

Both parts follow from m_n = P(nothing accepted in n rollouts) alone, which the posterior gives in closed form.
"""

from __future__ import annotations

from functools import lru_cache
from math import inf
from typing import NamedTuple

import msgspec
import numpy as np
import numpy.typing as npt

from gvm_stream.allocator.arrays import Floats, Ints
from gvm_stream.allocator.policies.stopping_rule import Counts, StoppingRule
from gvm_stream.allocator.statistics.posterior import Posterior


class Risk(NamedTuple):
    """The two parts of the risk with 0..L rollouts, in units of E. Arrays are [B, L + 1]."""

    variance: Floats
    bias: Floats
    """Squared bias."""

    def total(self) -> Floats:
        return self.variance + self.bias


def none_accepted(posterior: Posterior, max_rollouts: int) -> Floats:
    """Return m [B, L + 1], the probability E(1-p)^n that none of n = 0..L rollouts is accepted; L = `max_rollouts`."""
    return np.stack([posterior.moment(0, n) for n in range(max_rollouts + 1)], axis=1)


def raft_risk(none: Floats, signal_share: float) -> Risk:
    """Return the risk of the RAFT estimator of each prompt with 0..L rollouts, given m [B, L + 1] of `none_accepted`.

    E[1/k; k >= 1] is the sum over j = 1..n of (m_{n-j} - m_n) / j. At known p, where m_n = (1-p)^n, this follows by
    induction, because the left side is (1-p) times its value at n-1 plus (1 - m_n) / n. On the average over p it holds
    because it is linear in m.
    """
    n = np.arange(none.shape[1])
    lag = np.maximum(n - n[:, None], 0)
    inverse = np.divide(1.0, lag, out=np.zeros(lag.shape), where=lag > 0)
    mean_inverse = none @ inverse - none * inverse.sum(axis=0)
    return Risk((1 - signal_share) * mean_inverse, signal_share * none)


def decreases(risk: Floats, floor: Ints) -> Floats:
    """Return how much each further rollout lowers `risk` [B, L + 1], as [B, L]. Where rollouts are worth their cost in
    blocks, it is the average of the best block. For the first `floor` [B] rollouts, which are granted in any case, it
    is infinite.

    Beyond the floor these are the slopes of the lower convex envelope. They fall along n, so a greedy plan that takes
    the largest ones of all prompts looks ahead.
    """
    max_rollouts = risk.shape[1] - 1
    best = np.full((len(risk), max_rollouts), -np.inf)
    for block in range(1, max_rollouts + 1):
        rest = best[:, : max_rollouts + 1 - block]
        np.maximum(rest, (risk[:, :-block] - risk[:, block:]) / block, out=rest)
    best[np.arange(max_rollouts) < floor[:, None]] = np.inf
    return np.asarray(np.minimum.accumulate(best, axis=1))


def rollouts_to_resolve(none: Floats, rollouts: int, share: float) -> Ints:
    """Return the fewest rollouts [B] that find an accepted one with at least `share` of the probability that `rollouts`
    rollouts have."""
    resolved = 1 - none[:, : rollouts + 1]
    return np.asarray(np.argmax(resolved >= share * resolved[:, -1:], axis=1))


@lru_cache(maxsize=1024)
def stopping_table(
    a: float, b: float, threshold: float, signal_share: float, round_size: int, max_rounds: int
) -> npt.NDArray[np.bool_]:
    """Return where to stop, [max_rounds, round_size x max_rounds], by earlier rounds and by accepted rollouts.

    The table minimises the expected risk + `threshold` x rollouts of a Beta(a, b) prompt by backward induction over
    rollouts. This is the exact optimum, so no look-ahead has to be chosen for k = 0, where one rollout alone may not be
    worth its cost.
    """
    max_rollouts = round_size * max_rounds
    k = np.arange(max_rollouts + 1)
    stop = (1 - signal_share) / np.maximum(k, 1)
    stop[0] = signal_share
    table = np.ones((max_rounds, max_rollouts), np.bool_)
    best = stop
    for n in range(max_rollouts - 1, 0, -1):
        p = (a + k[: n + 1]) / (a + b + n)
        best = threshold + (1 - p) * best[:-1] + p * best[1:]
        if n % round_size == 0:
            table[n // round_size, : n + 1] = stop[: n + 1] <= best
            best = np.minimum(stop[: n + 1], best)
    return table


class RiskRule(StoppingRule, frozen=True, kw_only=True, tag="risk"):
    """Stops once more rollouts are not worth their price, judged by what the accepted ones so far leave to gain.

    With k accepted rollouts the risk is (1 - signal_share)/k, or signal_share at k = 0. Of all rules, this one
    minimises the expected risk + `threshold` x rollouts under a Beta(a, b) posterior from earlier groups
    (`stopping_table`). `threshold` = price per token x tokens of a rollout / (w^2 E) is fixed before sampling. No
    group has fewer than `least` rollouts, and none ends with nothing accepted before `patience` rollouts.

    Given that k >= 1, the mean over the accepted rollouts is unbiased, under this rule as under every rule on counts,
    so all bias comes from groups that end at k = 0. `patience` bounds it: as 1 - (1-p)^n is concave in n, a group finds
    an accepted rollout with at least patience/n times the probability that n rollouts have, at every p.

    Raise ValueError unless a, b and threshold are finite and above 0 and signal_share is between 0 and 1.
    """

    a: float
    b: float
    threshold: float
    signal_share: float
    least: int = 1
    patience: int = 1

    def __post_init__(self) -> None:
        super().__post_init__()
        if not all(0 < value < inf for value in (self.a, self.b, self.threshold)):
            raise ValueError(f"{self}: a, b and threshold must be finite numbers above 0")
        if not 0 < self.signal_share < 1:
            raise ValueError(f"{self}: signal_share must be between 0 and 1")

    def near(self) -> RiskRule:
        """Return this rule with a, b and threshold rounded to two digits, so that most groups share their tables."""
        a, b, threshold = (float(f"{value:.1e}") for value in (self.a, self.b, self.threshold))
        return msgspec.structs.replace(self, a=a, b=b, threshold=threshold)

    def enough(self, counts: Counts) -> bool:
        s, f = counts
        if s + f < (self.least if s else max(self.least, self.patience)):
            return False
        table = stopping_table(self.a, self.b, self.threshold, self.signal_share, self.round_size, self.max_rounds)
        return bool(table[(s + f) // self.round_size, s])
