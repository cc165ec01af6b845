"""Policies whose numbers of rollouts are fixed before the first one, and the two-stage rule of GVM.

In the planned design none of them changes the objective, because the numbers depend on earlier groups only.

With a leave-one-out baseline, n rollouts leave the variance V / (n - 1). A budget is used best if a prompt of weight w
gets further rollouts of cost c while w^2 V / (n (n - 1)) >= price c, at the price that uses the budget up.
"""

from __future__ import annotations

import math
from dataclasses import replace

import numpy as np

from gvm_stream.allocator.arrays import Floats, Ints
from gvm_stream.allocator.budget import AnyBudget, Price, Rollouts, Tokens, Variance
from gvm_stream.allocator.policies.apportionment import Plan, allocate, round_to_sum
from gvm_stream.allocator.policies.base import Capabilities, Outcomes, Policy, PromptStats, register
from gvm_stream.allocator.published.stopping import PosteriorRule
from gvm_stream.allocator.statistics.values import gvm_value


def _total(view: PromptStats, budget: AnyBudget) -> int:
    """Return the number of rollouts of a step, for policies that compute the numbers of rollouts themselves."""
    return round(budget.rollouts * len(view.prompts))


def _shares(view: PromptStats, budget: AnyBudget, shares: Floats) -> Plan:
    """Return numbers in proportion to `shares` within the bounds of a group, with the exact sum."""
    return Plan(round_to_sum(shares, _total(view, budget), view.min_rollouts, view.max_rollouts), math.nan)


def _check_damping(alpha: float, beta: float) -> None:
    if not (math.isfinite(alpha) and alpha > 0 and math.isfinite(beta) and beta > 1):
        raise ValueError(f"alpha = {alpha} must be finite and above 0, beta = {beta} finite and above 1")


def check_edges(edges: tuple[float, ...]) -> None:
    if not all(low < high for low, high in zip((0.0, *edges), (*edges, 1.0), strict=True)):
        raise ValueError(f"edges = {edges} must rise between 0 and 1")


@register("uniform")
class Uniform(Policy, frozen=True, kw_only=True):
    """The same number of rollouts for every prompt: the largest that the budget allows or, if a variance is to be
    reached, the smallest that reaches it. If the budget is a number of rollouts per prompt that is not whole, numbers
    differ by one.

    Raise ValueError if the bounds do not admit that number.
    """

    def capabilities(self) -> Capabilities:
        return replace(super().capabilities(), equal_sizes=True, is_control=type(self) is Uniform)

    def plan(self, view: PromptStats, budget: AnyBudget) -> Plan:
        count, offset = len(view.prompts), view.offset
        match budget:
            case Rollouts():
                return _shares(view, budget, np.ones(count))
            case Tokens(tokens=tokens):
                n = min(math.floor(tokens * count / view.cost.sum()), view.max_rollouts)
            case Variance(rollouts=rollouts, relative=relative):
                n = max(math.ceil(offset + (rollouts - offset) / relative), view.min_rollouts)
            case Price(price=price):
                # The n-th rollouts of all prompts lower the variance by V/(k (k - 1)), with k = n - offset.
                pairs = float(view.variance().sum() / (price * view.cost.sum()))
                n = offset + math.floor((1 + math.sqrt(1 + 4 * pairs)) / 2)
                n = min(max(n, view.min_rollouts), view.max_rollouts)
        if not view.min_rollouts <= n <= view.max_rollouts:
            raise ValueError(
                f"the budget means {n} rollouts for every prompt, not within {view.min_rollouts} to {view.max_rollouts}"
            )
        return Plan(np.full(count, n, np.int64), math.nan)


@register("gvm")
class Gvm(Policy, frozen=True, kw_only=True):
    """GVM, online (arXiv 2505.02391, Proposition 1): n_i is proportional to w_i G_i / sqrt(p_i + alpha p_i^(1 - beta)).
    This minimises the bound sum w^2 G^2/(p n) on the variance of RAFT, with damping for hopeless prompts.

    p_i is the posterior mean from earlier groups, where the paper has a pilot, and G_i^2 the expected squared norm of
    an accepted rollout. If the budget is a number of rollouts, the formula is used directly; otherwise the same values
    are allocated with their costs.
    """

    alpha: float = 1e-3
    beta: float = 2.0

    def __post_init__(self) -> None:
        _check_damping(self.alpha, self.beta)

    def values(self, view: PromptStats) -> Floats:
        return view.weight**2 * gvm_value(view.posterior.mean(), view.grad_sq_norm_success, self.alpha, self.beta)

    def plan(self, view: PromptStats, budget: AnyBudget) -> Plan:
        if isinstance(budget, Rollouts):
            return _shares(view, budget, np.sqrt(self.values(view)))
        return super().plan(view, budget)


@register("neyman")
class Neyman(Policy, frozen=True, kw_only=True):
    """Neyman allocation with costs (Neyman 1934) by the posterior mean of the variance: n_i is proportional to w_i
    sqrt(E[V_i] / c_i).

    It uses the posterior mean and not a plug-in estimate, because the variance of the batch is linear in V_i, and
    because the p_hat of a few rollouts is often 0 or 1, where the plug-in is 0.

    With raft, V is damped like that of `Gvm`, with beta = 2. The smaller `alpha`, the more rollouts go to hopeless
    prompts.

    Sequential design: there are rounds of `round_size` until another round would lower the expected variance by less
    than the price of the planned allocation. The counts of the group itself decide when to stop, and the
    class-conditional coefficients of that design undo what this does to the objective.
    """

    designs = ("planned", "sequential")

    round_size: int = 4
    alpha: float = 1e-3

    def __post_init__(self) -> None:
        if self.round_size < 2:
            raise ValueError(f"round_size = {self.round_size} must be at least 2, the fewest rollouts of a group")
        _check_damping(self.alpha, 2.0)

    def values(self, view: PromptStats) -> Floats:
        return view.variance(self.alpha)

    def plan_rounds(self, view: PromptStats, budget: AnyBudget) -> Plan:
        """Return a first round and a `PosteriorRule` for each prompt. Raise ValueError for the coefficient raft, and
        for a round that does not fit the bounds of a group."""
        if view.coefficient != "rloo":
            raise ValueError("sequential neyman needs the coefficient rloo; with raft use the policy raft_risk")
        if not view.min_rollouts <= self.round_size <= view.max_rollouts:
            raise ValueError(
                f"round_size = {self.round_size} must be from {view.min_rollouts} to {view.max_rollouts} rollouts"
            )
        cost = view.charged(budget)
        variance = view.variance()
        planned = allocate(
            variance, cost, budget, min_rollouts=view.min_rollouts, max_rollouts=view.max_rollouts, offset=view.offset
        )
        price = budget.price if isinstance(budget, Price) else planned.price
        # variance = w^2 E E[q] defines the squared norm E of a rule. A prompt without variance gets one round. So do
        # all prompts if the least rollouts use up the budget, because there is no price then.
        threshold = np.full(len(cost), math.inf)
        if not math.isnan(price):
            value = price * view.price_factor * cost * view.posterior.reward_variance()
            np.divide(value, variance, out=threshold, where=variance > 0)
        a, b = view.posterior.matched()
        rules = tuple(
            PosteriorRule.near(self.round_size, view.max_rollouts // self.round_size, *row)
            for row in zip(a.tolist(), b.tolist(), threshold.tolist(), strict=True)
        )
        return Plan(np.full(len(cost), self.round_size, np.int64), price, rules)


@register("rollout_gdro")
class RolloutGdro(Policy, frozen=True, kw_only=True):
    """Rollout-GDRO (arXiv 2601.19280): n_b is proportional to sqrt(v_b) over bins of the pass rate, and at most
    `most_times` the mean number. Prompts are put into bins by their posterior mean, and v_b is the mean variance of a
    bin's prompts.

    The released method learns the numbers by a bandit (EXP3P) per bin and a shadow price; this policy computes their
    optimum. The released scripts split the bins at 0.4 and 0.75, or at tenths.
    """

    edges: tuple[float, ...] = (0.4, 0.75)
    most_times: float = 3.0

    def __post_init__(self) -> None:
        check_edges(self.edges)
        if not self.most_times >= 1:
            raise ValueError(f"most_times = {self.most_times} must be at least 1")

    def capabilities(self) -> Capabilities:
        return replace(super().capabilities(), counts_rollouts=True)

    def plan(self, view: PromptStats, budget: AnyBudget) -> Plan:
        bins = np.digitize(view.posterior.mean(), self.edges)
        prompts = np.bincount(bins)
        variance = np.bincount(bins, view.variance()) / np.maximum(prompts, 1)
        max_rollouts = min(view.max_rollouts, math.ceil(self.most_times * budget.rollouts))
        return Plan(
            round_to_sum(np.sqrt(variance)[bins], _total(view, budget), view.min_rollouts, max_rollouts), math.nan
        )


@register("knapsack")
class Knapsack(Policy, frozen=True, kw_only=True):
    """Knapsack RL (arXiv 2509.25849): the numbers n that maximise the sum of (1 - p^n - (1-p)^n) p (1-p)^2, the
    probability of a gradient times its value. p is the posterior mean.

    The value is concave in n, so the greatest marginal gains are the optimum, and no dynamic programme is needed. A
    posterior mean is never 0, so rollouts that other prompts have no use for go to the hardest prompts by the same
    rule.
    """

    def capabilities(self) -> Capabilities:
        return replace(super().capabilities(), counts_rollouts=True)

    def plan(self, view: PromptStats, budget: AnyBudget) -> Plan:
        count, total = len(view.prompts), _total(view, budget)
        if not count * view.min_rollouts <= total <= count * view.max_rollouts:
            raise ValueError(
                f"{total} rollouts cannot be spread over {count} prompts, {view.min_rollouts} to "
                f"{view.max_rollouts} each"
            )
        p, n = view.posterior.mean(), np.arange(view.min_rollouts, view.max_rollouts)[:, None]
        gains = (p**n * (1 - p) + (1 - p) ** n * p) * p * (1 - p) ** 2
        # The gains are sorted row by row, so that ties go to fewer rollouts, then to the earlier prompt.
        best = np.argsort(-gains, axis=None, kind="stable")[: total - count * view.min_rollouts]
        return Plan(view.min_rollouts + np.bincount(best % count, minlength=count), math.nan)


@register("reinforce_ada_est")
class ReinforceAdaEst(Policy, frozen=True, kw_only=True):
    """Reinforce-Ada-Est (arXiv 2510.04996 v3, Algorithm 1): n is proportional to 1/sqrt(p + eps), where p is the
    posterior mean, and advantages are (r - mean) / sqrt(mean + eps).

    The method is meant for the objective E[log p], where the numbers and the advantages contribute one half each, in a
    batch in which all rollouts count alike. Here a gradient is a mean over the rollouts of its prompt, so only the
    advantages re-weight prompts: like 1/sqrt(p), but less for hard ones, whose mean is mostly 0 (n = 8: 2.0 instead of
    3.2 at p = 0.1, 2.3 instead of 7.1 at 0.02). The default of `eps` is this project's own.
    """

    designs = ("reference",)

    eps: float = 0.01

    def __post_init__(self) -> None:
        if not (math.isfinite(self.eps) and self.eps > 0):
            raise ValueError(f"eps = {self.eps} must be a finite number above 0")

    def capabilities(self) -> Capabilities:
        return replace(super().capabilities(), counts_rollouts=True)

    def plan_rounds(self, view: PromptStats, budget: AnyBudget) -> Plan:
        return _shares(view, budget, 1 / np.sqrt(view.posterior.mean() + self.eps))

    def coefficients(self, outcomes: Outcomes) -> Floats:
        rewards, n = outcomes.rewards, max(len(outcomes.rewards), 1)
        return np.asarray((rewards - rewards.sum() / n) / (math.sqrt(outcomes.accepted.sum() / n + self.eps) * n))


def gvm_sample_sizes(
    accept_rates: Floats, grad_norms: Floats, total: int, alpha: float = 1e-3, beta: float = 2.0
) -> Ints:
    """Return the sample sizes [B] of GVM's second stage, as published with arXiv 2505.02391. They are those of
    Proposition 1, rounded half to even, then changed by one where the residual is largest until the sum is `total`. A
    size is 0 where nothing was accepted.

    If nothing was accepted anywhere (the released code divides by zero then), all prompts get equal shares. Raise
    ValueError for rates that are not from 0 to 1, and for norms that are not finite and >= 0 (the released code turns
    NaN into a huge integer).
    """
    if not np.all((accept_rates >= 0) & (accept_rates <= 1)):
        raise ValueError("an accept rate must be from 0 to 1")
    if not np.all((grad_norms >= 0) & np.isfinite(grad_norms)):
        raise ValueError("a gradient norm must be a finite number of at least 0")
    weights = grad_norms * np.sqrt(gvm_value(accept_rates, np.ones_like(grad_norms), alpha, beta))
    if not weights.any():
        weights = np.ones_like(grad_norms)
    exact = weights / weights.sum() * total
    sizes: Ints = np.round(exact).astype(np.int64)
    error = total - int(sizes.sum())
    one = 1 if error > 0 else -1
    by_residual = np.argsort(one * (sizes - exact), kind="stable")
    sizes[by_residual[: abs(error)]] += one
    return sizes


@register("gvm_two_stage")
class GvmTwoStage(Policy, frozen=True, kw_only=True):
    """GVM as published (arXiv 2505.02391, Algorithm 2): a pilot of every prompt, which counts in the budget but is not
    trained on, then Proposition 1 on its pass rates. Both stages together use budget.rollouts per prompt; the
    bounds on the rollouts of a group do not apply.

    A prompt without an accepted pilot rollout is left out of the step, which weights prompts by 1 - (1-p)^pilot. G is
    the root of the expected squared norm from earlier groups, sqrt(E||g||^2), where the release has the pilot's mean
    norm.
    """

    designs = ("reference",)

    pilot: int = 8
    alpha: float = 1e-3
    beta: float = 2.0

    def __post_init__(self) -> None:
        _check_damping(self.alpha, self.beta)
        if self.pilot < 1:
            raise ValueError(f"pilot = {self.pilot} must be at least 1 rollout")

    def capabilities(self) -> Capabilities:
        return replace(super().capabilities(), counts_rollouts=True)

    def plan_rounds(self, view: PromptStats, budget: AnyBudget) -> Plan:
        """Return the pilot. Raise ValueError if the budget leaves nothing for the second stage."""
        if budget.rollouts <= self.pilot:
            raise ValueError(f"a pilot of {self.pilot} leaves nothing of {budget.rollouts:g} rollouts per prompt")
        return Plan(np.full(len(view.prompts), self.pilot, np.int64), math.nan)

    def second_stage(self, view: PromptStats, pilot: tuple[Outcomes, ...], budget: AnyBudget) -> Ints:
        accepted = np.array([np.count_nonzero(outcomes.accepted) for outcomes in pilot])
        scored = np.array([len(outcomes.rewards) for outcomes in pilot])
        total = _total(view, budget) - self.pilot * len(pilot)
        return gvm_sample_sizes(
            accepted / np.maximum(scored, 1), np.sqrt(view.grad_sq_norm_success), total, self.alpha, self.beta
        )
