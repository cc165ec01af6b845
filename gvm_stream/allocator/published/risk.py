"""Allocation by the exact mean squared error (risk) of RAFT at finite group sizes; GVM uses its large-sample limit."""

from __future__ import annotations

import math
from typing import ClassVar

import numpy as np

from gvm_stream.allocator.arrays import Floats
from gvm_stream.allocator.budget import AnyBudget, Price, Rollouts, Tokens, Variance
from gvm_stream.allocator.policies.apportionment import SLACK, Plan
from gvm_stream.allocator.policies.base import Design, Policy, PromptStats, register
from gvm_stream.allocator.published.raft_risk import RiskRule, decreases, none_accepted, raft_risk, rollouts_to_resolve


@register("raft_risk")
class RaftRisk(Policy, frozen=True, kw_only=True):
    """Minimises the sum over prompts of w^2 E ||estimate - grad log p||^2, bias included (`published/raft_risk.py`).

    Sequential design: rollouts are sampled in rounds of `round_size` until the accepted ones leave too little to gain
    for the price of the planned allocation. Planned design: a greedy plan by the best average decrease over any number
    of further rollouts.

    The least risk alone would give hopeless prompts next to nothing, although there is most to learn from these. So the
    bias has a bound of its own, `min_resolved`. With its default, the risk of a sequential step is 1.4 to 1.6 times
    lower than that of the same number of rollouts for every prompt (mean 8 to 32, signal_share 0.3, p ~ Beta(0.5,
    0.8)); without the bound, 1.7 times.

    Raise ValueError for hyper-parameters out of range.
    """

    designs: ClassVar[tuple[Design, ...]] = ("sequential", "planned")

    signal_share: float = 0.3
    """||E score||^2 / E ||score||^2 of accepted rollouts: how much is lost without an accepted rollout, compared with
    the noise of one. It cannot be derived from the norms, so it is an assumption. The lower it is, the fewer rollouts
    go to hard prompts."""
    min_resolved: float = 0.7
    """Least probability of an accepted rollout, relative to that of a uniform group. The bound holds at every p in the
    sequential design, and on the average of the posterior in the planned one. 0: no bound."""
    round_size: int = 1

    def __post_init__(self) -> None:
        if not 0 < self.signal_share < 1:
            raise ValueError(f"signal_share = {self.signal_share} must be between 0 and 1")
        if not 0 <= self.min_resolved <= 1:
            raise ValueError(f"min_resolved = {self.min_resolved} must be from 0 to 1")
        if self.round_size < 1:
            raise ValueError(f"round_size = {self.round_size} must be at least 1")

    def plan(self, view: PromptStats, budget: AnyBudget) -> Plan:
        """Return the rollouts of every prompt. Raise ValueError for any other coefficient than raft, and for a budget
        out of reach. If a variance is out of reach, every prompt gets the most rollouts instead."""
        if view.coefficient != "raft":
            raise ValueError(f"raft_risk allocates rollouts for the coefficient raft, not for {view.coefficient}")
        count = len(view.prompts)
        none = none_accepted(view.posterior, view.max_rollouts)
        risk = _scale(view)[:, None] * raft_risk(none, self.signal_share).total()
        floor = np.maximum(view.min_rollouts, rollouts_to_resolve(none, math.floor(budget.rollouts), self.min_resolved))
        cost = view.charged(budget)
        # They are ordered by number of rollouts first, so that equal prompts take turns.
        per_token = (decreases(risk, floor) / cost[:, None]).T.ravel()
        order = np.argsort(-per_token, kind="stable")
        per_token, prompt = per_token[order], order % count
        match budget:
            case Rollouts(rollouts=rollouts):
                granted = round(rollouts * count)
            case Tokens(tokens=tokens):
                affordable = np.cumsum(cost[prompt]) <= tokens * count * (1 + SLACK)
                granted = int(np.sum(affordable & (per_token > 0)))
            case Variance(rollouts=rollouts, relative=relative):
                saved = np.cumsum(np.where(np.isfinite(per_token), per_token, 0) * cost[prompt])
                excess = risk[np.arange(count), floor].sum() - relative * risk[:, round(rollouts)].sum()
                enough = 1 + int(np.sum(np.maximum.accumulate(saved) < excess * (1 - SLACK)))
                # No number of rollouts lowers the risk of hopeless prompts, so a variance may get out of reach in the
                # middle of a run. The run then continues with the most rollouts that a group may have.
                granted = min(max(enough, int(floor.sum())), count * view.max_rollouts)
            case Price(price=price):
                granted = int(np.sum(per_token >= price))
        if not count * view.min_rollouts <= granted <= count * view.max_rollouts:
            raise ValueError(
                f"{budget} is out of reach of {count} prompts with {view.min_rollouts} to {view.max_rollouts} "
                f"rollouts each"
            )
        last = float(per_token[granted - 1])
        return Plan(np.bincount(prompt[:granted], minlength=count), last if math.isfinite(last) else math.nan)

    def plan_rounds(self, view: PromptStats, budget: AnyBudget) -> Plan:
        """Return a first round and a `RiskRule` for each prompt. Raise ValueError like `plan`, and for a round that is
        larger than a group may be."""
        if self.round_size > view.max_rollouts:
            raise ValueError(
                f"round_size = {self.round_size} must be at most the {view.max_rollouts} rollouts of a group"
            )
        price = self.plan(view, budget).price
        # No decrease is larger than 1, so with this threshold a group ends as soon as it may. This is right if the
        # budget pays only for the floors, which leaves no price, and for a prompt of value 0.
        scale = _scale(view)
        threshold = np.ones(len(scale))
        if math.isfinite(price):
            np.divide(price * view.price_factor * view.charged(budget), scale, out=threshold, where=scale > 0)
        patience = math.ceil(self.min_resolved * budget.rollouts)
        rounds = view.max_rollouts // self.round_size
        a, b = view.posterior.matched()
        rules = tuple(
            RiskRule(
                self.round_size,
                rounds,
                a=of_a,
                b=of_b,
                threshold=of_price,
                signal_share=self.signal_share,
                least=view.min_rollouts,
                patience=patience,
            ).near()
            for of_a, of_b, of_price in zip(a.tolist(), b.tolist(), threshold.clip(1e-12, 1).tolist(), strict=True)
        )
        return Plan(np.full(len(rules), self.round_size), price, rules)


def _scale(view: PromptStats) -> Floats:
    return view.weight**2 * view.grad_sq_norm_success
