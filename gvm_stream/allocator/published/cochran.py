"""A policy that decides how many prompts share a step, by the batch's variance including that between prompts."""

from __future__ import annotations

import math
from typing import NamedTuple

import numpy as np

from gvm_stream.allocator.arrays import Floats
from gvm_stream.allocator.budget import AnyBudget, Price, Rollouts, Tokens, Variance
from gvm_stream.allocator.policies.apportionment import SLACK, Plan
from gvm_stream.allocator.policies.base import PromptStats, register
from gvm_stream.allocator.published.stopping import AcceptedRule
from gvm_stream.allocator.published.upfront import Neyman

PRICES = 80
"""Number of prices that are tried, evenly spaced on the logarithm. From one to the next, numbers of rollouts change by
some 15 %, and the result by less than a thousandth."""

FLAT = 1.02
"""The optimum is flat. Of all plans that are at most this many times worse, the one with the most prompts is taken,
because different prompts are worth more to a model than the variance of one step tells."""


class _Best(NamedTuple):
    """Means over the prompts for the plan with the least variance per token."""

    rollouts: float
    left: float
    """Variance of the batch times its number of prompts."""
    tokens: float


@register("cochran")
class Cochran(Neyman, frozen=True, kw_only=True):
    """The least variance of the whole batch's gradient per token (two-stage sampling; Cochran, Sampling Techniques, 3rd
    ed. 1977, chapter 10).

    Let S be the variance between the prompts' own gradients and V the variance of one rollout. Then n rollouts of each
    of B prompts leave the variance (S + V/n) / B and take B (C + n c) tokens, C before the first rollout of a prompt
    and c for each. A new prompt lowers both parts of the variance, a further rollout only the second. So one rollout
    per prompt is best if C is small compared with c. More are worth their cost if prompts are long, if hardly anything
    is accepted (V/S grows like 1/p), and if the estimator has a baseline, which costs one of them (n - 1 in place of
    n). If there are so few prompts that all are in the batch, they share its budget. Otherwise the number of prompts in
    the data does not matter.

    A further rollout is worth its cost as long as it lowers the variance by more per token than a new prompt would: V /
    (n (n + 1) c) > (S + mean V/n) / (C + mean n c).

    The prompts of a batch get the same number of rollouts, by the means of V and c, as in the book. If `alike` is
    False, and in the sequential design, each has its own number, as with `neyman`. That makes gradients more precise,
    but without a baseline most noise is in prompts that are mostly solved, and these then get most rollouts.
    """

    alike: bool = True
    signal_share: float = 0.3
    """||difference of the mean scores of accepted and other rollouts||^2 / E ||score||^2. S is computed from it and the
    squared norms. It cannot be derived from the norms, so it is an assumption."""

    def __post_init__(self) -> None:
        super().__post_init__()
        if not 0 < self.signal_share <= 1:
            raise ValueError(f"signal_share = {self.signal_share} must be above 0 and at most 1")

    def values(self, view: PromptStats) -> Floats:
        variance = view.variance(self.alpha)
        return np.full_like(variance, variance.mean()) if self.alike else variance

    def between_prompts(self, view: PromptStats) -> Floats:
        return variance_between(view, self.signal_share)

    def prompts_of_step(self, view: PromptStats, budget: AnyBudget, prompts: int) -> tuple[int, AnyBudget]:
        best = self._best(view)
        match budget:
            case Rollouts(rollouts=rollouts):
                return groups_of_size(view, prompts * rollouts, best.rollouts)
            case Tokens(tokens=tokens):
                count = max(1, round(prompts * tokens / best.tokens))
                return count, Tokens(rollouts=best.rollouts, tokens=prompts * tokens / count)
            case Variance(rollouts=rollouts, relative=relative):
                aim = relative * self._left(view, np.full((1, 1), max(rollouts, view.offset + 1)))[0] / prompts
                return math.ceil(best.left / aim * (1 - SLACK)), Rollouts(rollouts=best.rollouts)
            case Price():
                return prompts, budget

    def plan(self, view: PromptStats, budget: AnyBudget) -> Plan:
        """Return the plan of `neyman` for these values. Raise ValueError for the coefficient raft."""
        if view.coefficient == "raft":
            raise ValueError(
                "cochran compares prompts by the gradients of their pass rates: with accepted rollouts only use "
                "the coefficient reinforce, not raft"
            )
        return super().plan(view, budget)

    def plan_rounds(self, view: PromptStats, budget: AnyBudget) -> Plan:
        """Return rounds of one rollout with `reinforce`, otherwise those of `neyman`, and raise ValueError like it."""
        if not isinstance(budget, Price):
            best = self._best(view)
            budget = Price(rollouts=budget.rollouts, price=best.left / best.tokens)
        if view.coefficient != "reinforce":
            return super().plan_rounds(view, budget)
        return accepted_rounds(view, budget.price * view.cost, 1)._replace(price=budget.price)

    def _best(self, view: PromptStats) -> _Best:
        variance = self.values(view)
        cost = np.full_like(view.cost, view.cost.mean()) if self.alike else view.cost
        prices = np.geomspace(1e-6, 1e3, PRICES)[:, None] * max(float((variance / cost).mean()), 1e-300)
        beyond = np.sqrt(variance / (prices * cost)) + view.offset
        rollouts = beyond.clip(max(view.min_rollouts, view.offset + 1), view.max_rollouts)
        left = self._left(view, rollouts)
        tokens = (view.group_cost + rollouts * view.cost).mean(1)
        product = left * tokens
        best = np.flatnonzero(product <= FLAT * product.min())[-1]  # the higher the price, the fewer rollouts
        return _Best(float(rollouts[best].mean()), float(left[best]), float(tokens[best]))

    def _left(self, view: PromptStats, rollouts: Floats) -> Floats:
        """Return the gradient variance of the batch times its number of prompts, [K], for K candidate plans [K, B]."""
        return np.asarray((self.between_prompts(view) + view.variance(self.alpha) / (rollouts - view.offset)).mean(1))


def variance_between(view: PromptStats, signal_share: float) -> Floats:
    """Return each prompt's contribution to the variance between the prompts' gradients, [B]."""
    # The gradient of p is p(1-p) times the difference of the mean scores of accepted and other rollouts.
    signal = view.posterior.moment(2, 2)
    if view.grades is not None:
        signal = view.grades.gap * signal + view.grades.within / 4
    return view.weight**2 * signal_share * signal * view.grad_sq_norm_success


def groups_of_size(view: PromptStats, total: float, size: float) -> tuple[int, AnyBudget]:
    """Return the number of groups of about this size that share `total` rollouts, and the budget of each. The number is
    rounded such that the bounds of a group admit the total."""
    fewest, most = math.ceil(total / view.max_rollouts), int(total / view.min_rollouts)
    count = min(max(round(total / size), fewest), most)
    return count, Rollouts(rollouts=total / count)


def accepted_rounds(view: PromptStats, least_gain: Floats, round_size: int) -> Plan:
    """Return rules for `reinforce` that stop once a rollout would lower the variance by less than `least_gain` [B]."""
    grad_sq_norm = view.weight**2 * view.grad_sq_norm_success
    threshold = np.full(len(grad_sq_norm), math.inf)
    np.divide(least_gain, grad_sq_norm, out=threshold, where=grad_sq_norm > 0)
    a, b = view.posterior.matched()
    rows = zip(a.tolist(), b.tolist(), threshold.tolist(), strict=True)
    rules = tuple(AcceptedRule.near(round_size, view.max_rollouts // round_size, *row) for row in rows)
    return Plan(np.full(len(rules), round_size, np.int64), math.nan, rules)
