"""Reinforce-Ada (arXiv 2510.04996): a prompt is sampled in rounds until its group has enough successes, or enough of
both outcomes.

There are two designs. `reference` is the method as published: `keep` rollouts of the pool are trained on, half of each
class if it has as many, with the advantage reward - mean of the pool. Stopping on the counts and keeping a balanced
subset both re-weight prompts, by c(p) of `stopping.implied_objective`. So the method maximises F(p) with F' = c instead
of p. `sequential` samples the same rollouts, with coefficients that are exact under the rule, so that c = 1.
"""

from __future__ import annotations

from dataclasses import replace
from typing import ClassVar

import numpy as np

from gvm_stream.allocator.arrays import Floats
from gvm_stream.allocator.budget import AnyBudget
from gvm_stream.allocator.policies.apportionment import Plan
from gvm_stream.allocator.policies.base import Capabilities, Design, Outcomes, Policy, PromptStats, register
from gvm_stream.allocator.published.coefficients import pool_baseline
from gvm_stream.allocator.published.stopping import Rule


class ReinforceAda(Policy, frozen=True, kw_only=True):
    """Base class of both stopping rules: rounds of `round_size` rollouts, at most `max_rounds`, whatever the budget is.
    Subclasses define in `exit` how many successes and failures end a group. Raise ValueError for rounds smaller than
    `keep`, and for `keep` below 2."""

    designs: ClassVar[tuple[Design, ...]] = ("reference", "sequential")

    round_size: int = 8
    max_rounds: int = 4
    keep: int = 4
    """Number of rollouts of a prompt to train on, in the reference design."""

    def __post_init__(self) -> None:
        if not 2 <= self.keep <= self.round_size:
            raise ValueError(f"keep = {self.keep} must be from 2 to round_size = {self.round_size}")
        self._rule()

    def capabilities(self) -> Capabilities:
        return replace(super().capabilities(), counts_rollouts=True, own_rounds=True)

    def exit(self) -> tuple[int, int]:
        """Return the numbers of (successes, failures) that end a group."""
        raise NotImplementedError

    def plan_rounds(self, view: PromptStats, budget: AnyBudget) -> Plan:
        """Return a first round and the rule for each prompt. Raise ValueError if the rounds exceed `max_rollouts`."""
        if self.round_size * self.max_rounds > view.max_rollouts:
            raise ValueError(
                f"max_rounds = {self.max_rounds} of round_size = {self.round_size} exceed {view.max_rollouts} "
                f"rollouts per group"
            )
        prompts = len(view.prompts)
        return Plan(np.full(prompts, self.round_size), np.nan, (self._rule(),) * prompts)

    def coefficients(self, outcomes: Outcomes) -> Floats:
        return pool_baseline(outcomes.rewards, self.keep, outcomes.successes)

    def _rule(self) -> Rule:
        return Rule(self.round_size, self.max_rounds, *self.exit())


@register("reinforce_ada_pos")
class ReinforceAdaPos(ReinforceAda, frozen=True, kw_only=True):
    """Ends a group after a round once there is a success. As released it favours hard prompts: c(p) = 5.9 at p = 0.02,
    2.8 at 0.1, 1.0 at 0.5, 1.6 at 0.9."""

    def exit(self) -> tuple[int, int]:
        return 1, 0


@register("reinforce_ada_balance")
class ReinforceAdaBalance(ReinforceAda, frozen=True, kw_only=True):
    """Ends a group after a round once there are `keep`/2 successes and `keep`/2 failures. As released it favours very
    hard and very easy prompts: c(p) = 7.2 at p = 0.02 and 0.98, 4.0 at 0.1 and 0.9, 1.0 at 0.5."""

    def exit(self) -> tuple[int, int]:
        return self.keep // 2, self.keep - self.keep // 2
