"""Applies any policy but `adaptive`: a `PromptSelector` chooses the prompts, and the policy plans their group sizes."""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Literal

import msgspec
import numpy as np

from gvm_stream.allocator.adaptive.feedback import RuleFeedback
from gvm_stream.allocator.adaptive.rounds import coefficients_at_target, next_round, with_progress
from gvm_stream.allocator.adaptive.rule import TargetRule
from gvm_stream.allocator.arrays import Floats, Ints
from gvm_stream.allocator.budget import AnyBudget, Price, Rollouts, Tokens, Variance
from gvm_stream.allocator.coefficients import FIXED
from gvm_stream.allocator.estimates.features import Encoded
from gvm_stream.allocator.estimates.population import HeldOutOutcomes
from gvm_stream.allocator.estimates.table import Estimates
from gvm_stream.allocator.open_group import OpenBatch, OpenGroup, PlannedGroup
from gvm_stream.allocator.planner import PRIOR_SAMPLE, Decision, GroupCoefficients, GroupPlanner, OpenWork, rewards_of
from gvm_stream.allocator.policies import Outcomes, Plan, Policy, PromptStats
from gvm_stream.allocator.policies.apportionment import SLACK
from gvm_stream.allocator.policies.stopping_rule import StoppingRule
from gvm_stream.allocator.prompts import Prompts
from gvm_stream.allocator.published.coefficients import accepted, class_conditional, down_sample
from gvm_stream.allocator.published.rounds import advance_by_rule, outcomes_of, rollouts_to_add, rule_from
from gvm_stream.allocator.published.selectors import PolicyPick, PromptSelector, SelectionRequest, WeightedDraw
from gvm_stream.allocator.published.target import leave_one_out_rules
from gvm_stream.allocator.selection.draw import Selection
from gvm_stream.allocator.settings import Settings
from gvm_stream.allocator.statistics.sampling_variance import GroupVariance
from gvm_stream.allocator.types import ClosedGroup
from gvm_stream.common.reward_signal import GroupRewards

PRICE_RATE = 0.3
"""Sequential design: after each step the price is multiplied by exp(PRICE_RATE (spent / budget - 1))."""
PRICE_FACTOR_RANGE = (1e-3, 1e3)


class PolicyPlanner(GroupPlanner):
    def __init__(self, settings: Settings, estimates: Estimates, seed: int, policy: Policy | None = None) -> None:
        super().__init__(settings, estimates, seed, policy)
        self.selector = self._make_selector()
        self.feedback = RuleFeedback()
        self.price_factor = 1.0
        self.signal_threshold = math.inf
        """The `threshold` of `RewardScale.has_signal`. A caller whose baseline is the estimated pass rate sets it."""
        if settings.capabilities.is_control:
            self.control_share = 0.0

    # --- plans ---

    def plan_batch(
        self,
        prompts: Prompts,
        step: int,
        version: int,
        busy: Callable[[int], bool],
        exclude: frozenset[int] = frozenset(),
    ) -> list[PlannedGroup]:
        def stats_of(positions: Ints, stream: int) -> PromptStats:
            return self.prompt_stats(positions, version, self.rng(step, stream, len(exclude)), step)

        count, budget = self.settings.prompts_per_step, self._usable_budget(self.settings.budget)
        request = SelectionRequest(prompts, count, budget, version, busy, stats_of, self.control_share, exclude)
        chosen = self.selector.choose(request)
        if not chosen.positions:
            return []
        return self.plan(chosen.positions, step, version, chosen.budget, chosen.selection, len(exclude))

    def plan(
        self,
        prompts: list[int],
        step: int,
        version: int,
        budget: AnyBudget | None = None,
        selection: Selection | None = None,
        earlier: int = 0,
    ) -> list[PlannedGroup]:
        """Return the groups of the prompts of a step, in the same order. `budget`, if it is given, replaces that of the
        settings for each prompt. `selection` says how the prompts were drawn, after `earlier` others of the step."""
        rng = self.rng(step, 0, earlier)
        stats = self.prompt_stats(np.array(prompts), version, rng, step)
        mean = max(self.control_rollouts, 2 if self.capabilities.curriculum else 1)
        share = self.control_share
        if budget is not None:  # keeps their share of all rollouts if the other groups have fewer
            share *= min(1.0, budget.rollouts / mean)
        if self.capabilities.curriculum:
            share /= 1 - share  # of those that were not drawn uniformly
        is_control = rng.random(len(prompts)) < share
        sampling_probs = np.ones(len(prompts))
        if selection is not None:
            stats, sampling_probs = replace(stats, weight=stats.weight * selection.weights), selection.sampling_probs
            is_control = (np.arange(len(prompts)) < selection.controls) | (is_control & self.capabilities.curriculum)
        rollouts = (math.floor(mean) + (rng.random(len(prompts)) < mean % 1)).astype(np.int64)
        rules: list[StoppingRule | None] = [None] * len(prompts)
        rest, target_rules = np.flatnonzero(~is_control), list[TargetRule | None]([None] * len(prompts))
        if len(rest) and self.settings.variance_target:
            rounds = self.capabilities.design == "sequential"
            own_rules = leave_one_out_rules(
                self.feedback, stats.take(rest), self.estimates, self.settings, rounds=rounds
            )
            for i, own_rule in zip(rest.tolist(), own_rules, strict=True):
                target_rules[i], rollouts[i] = own_rule, own_rule.first_round()
        elif len(rest):
            if isinstance(budget, Rollouts):  # the rollouts of control groups are part of the total
                per_prompt = (budget.rollouts * len(prompts) - int(rollouts[is_control].sum())) / len(rest)
                budget = Rollouts(rollouts=min(max(per_prompt, stats.min_rollouts), stats.max_rollouts))
            plan = self._apply(stats.take(rest), self._usable_budget(budget or self.settings.budget))
            if plan.rollouts.min() < 0:
                raise ValueError(f"policy {self.settings.policy!r} plans {plan.rollouts.min()} rollouts for a prompt")
            rollouts[rest] = plan.rollouts
            self.price = plan.price
            if plan.rules is not None:
                for i, rule in zip(rest.tolist(), plan.rules, strict=True):
                    rules[i] = rule
        plans_variance = not self.settings.variance_target and (selection is not None or self.settings.relative_target)
        if plans_variance and self.estimates.knows_costs:  # before, the unit of the squared norms is not known
            self.planned_variance = self._variance_of_plan(stats, rollouts)
        columns = (rollouts.tolist(), stats.weight.tolist(), _priors(stats), is_control.tolist(), rules)
        between_prompts = self.policy.between_prompts(stats).tolist()
        return [
            PlannedGroup(*row)
            for row in zip(prompts, *columns, between_prompts, sampling_probs.tolist(), target_rules, strict=True)
        ]

    def replacement_group(self, prompt: int, rollouts: int, version: int) -> PlannedGroup:
        """Return the plan of a replacement group, for a prompt that takes the place of one that was filtered out."""
        stats = self.prompt_stats(np.array([prompt]), version)
        return PlannedGroup(prompt, rollouts, float(stats.weight[0]), _priors(stats)[0], shadow=False, rule=None)

    def second_stage(self, prompts: list[int], pilot: tuple[Outcomes, ...], step: int, version: int) -> list[int]:
        """Return the numbers of further rollouts once the pilot of the whole step has ended."""
        stats = self.prompt_stats(np.array(prompts), version, self.rng(step, 2), step)
        rollouts = self.policy.second_stage(stats, pilot, self.settings.budget)
        assert rollouts is not None, "two_stage says that the policy has one"
        return [int(n) for n in rollouts]

    def _make_selector(self) -> PromptSelector:
        capabilities = self.capabilities
        if not capabilities.draws_prompts:
            return PolicyPick(self.policy) if capabilities.picks_prompts else PromptSelector(self.policy)
        if capabilities.picks_prompts:
            warnings.warn(f"policy {self.settings.policy!r} draws its prompts: `select` has no effect", stacklevel=5)
        return WeightedDraw(self.policy, self.draw)

    def _variance_of_plan(self, stats: PromptStats, rollouts: Ints) -> float:
        """Return the variance target: that of the budget, or else the expected variance of the plan."""
        budget, variance = self._usable_budget(self.settings.budget), stats.variance() / len(rollouts) ** 2
        if isinstance(budget, Variance):
            return budget.relative * float(variance.sum()) / (budget.rollouts - stats.offset)
        if self.capabilities.design != "planned":
            rollouts = self._apply(stats, budget, planned=True).rollouts
        return float((variance / (rollouts - stats.offset)).sum())

    def _usable_budget(self, budget: AnyBudget) -> AnyBudget:
        """Return `budget`, or a budget in rollouts if it needs token costs and no response length is known yet."""
        if isinstance(budget, Tokens | Price) and not self.estimates.knows_costs:
            return Rollouts(rollouts=budget.rollouts)
        return budget

    def _apply(self, stats: PromptStats, budget: AnyBudget, *, planned: bool = False) -> Plan:
        plan = self.policy.plan if planned or self.capabilities.design == "planned" else self.policy.plan_rounds
        if isinstance(budget, Tokens):
            # Responses may grow until the least rollouts cost more than the budget, which is then raised to that cost.
            # The factor allows for rounding.
            floor = stats.min_rollouts * float(stats.cost.mean()) * (1 + SLACK)
            budget = Tokens(rollouts=budget.rollouts, tokens=max(budget.tokens, floor))
        return plan(stats, budget)

    def _size_candidates(self, prompts: Ints) -> None:
        if self.capabilities.draws_prompts:
            self.selector.expect(self.prompt_stats(self.rng(0, 6).permutation(prompts)[:PRIOR_SAMPLE], 0))

    # --- open groups: rounds, pilots, refills and further draws ---

    def begin(self, group: OpenGroup, batch: OpenBatch) -> None:
        if group.rule is not None:
            group.extend(rollouts_to_add(group, self.settings.rounds_ahead))
        batch.piloting += self._is_pilot(group)

    def advance(self, group: OpenGroup, work: OpenWork) -> Sequence[Decision]:
        if group.rule is not None:
            return advance_by_rule(group, self.settings)
        if group.unfinished:
            return ()
        if group.target_rule:
            return (next_round(group),)
        if self._is_pilot(group):
            return self._pilot_ended(group, work)
        if self.capabilities.refills and not group.shadow and (replacement := self._refill(group, work)):
            return (Decision(group, exit="no_signal", dropped=True, replacement=replacement),)
        return (Decision(group, exit="all_ended"),)

    def after_drop(self, group: OpenGroup, work: OpenWork) -> Sequence[Decision]:
        return self._pilot_ended(group, work) if self._is_pilot(group) and group.unfinished else ()

    def draws_again(self, batch: OpenBatch, work: OpenWork) -> bool:
        """Return whether a complete batch has verdicts and draws left, but too few groups with signal."""
        if batch.draws >= self.capabilities.max_draws:
            return False
        scored = work.batch(batch.number) or ()
        if self.settings.coefficient == "rloo":
            scale, threshold = self.reward_scale(scored), self.signal_threshold
            signal = sum(scale.has_signal(rewards_of(group), group.prior, threshold) for group in scored)
        else:
            signal = sum(any(member.coefficient for member in group.members) for group in scored)
        return bool(scored) and signal < self.capabilities.min_signal_groups

    def _is_pilot(self, group: OpenGroup) -> bool:
        """Return whether the group is in the first of two stages."""
        return self.capabilities.two_stage and not group.shadow and not group.pilot

    def _pilot_ended(self, ended: OpenGroup, work: OpenWork) -> Sequence[Decision]:
        batch = work.batches[ended.batch]
        batch.piloting -= 1
        groups = [group for group in map(work.groups.__getitem__, batch.groups) if not (group.shadow or group.over)]
        if batch.piloting or not groups:
            return ()
        prompts, pilot = [group.prompt for group in groups], tuple(map(outcomes_of, groups))
        sizes = self.second_stage(prompts, pilot, batch.number, work.version)
        for group in groups:
            group.pilot = len(group.entries)
        return [Decision(g, size, None if size else "empty_stage") for g, size in zip(groups, sizes, strict=True)]

    def _refill(self, group: OpenGroup, work: OpenWork) -> PlannedGroup | None:
        """Return a group of another prompt, if the policy wants this one replaced and there is another prompt."""
        if not self.policy.refill(outcomes_of(group), group.tried):
            return None
        taken = frozenset(work.groups[number].prompt for number in work.batches[group.batch].groups)
        prompts = work.prompts.next(1, work.version, work.is_busy, taken | {group.prompt})
        return self.replacement_group(prompts[0], group.first, work.version) if prompts else None

    # --- closed groups ---

    def coefficients(self, group: OpenGroup, outcomes: GroupRewards) -> GroupCoefficients:
        if found := coefficients_at_target(group, outcomes):
            return found
        rewards, won, estimator = (
            np.array(outcomes.rewards, float),
            np.array(outcomes.successes),
            self.settings.coefficient,
        )
        chosen: Floats | None = None
        if self.capabilities.design == "reference" and not group.shadow:
            chosen = self.policy.coefficients(replace(outcomes_of(group, group.pilot), rewards=rewards))
        if chosen is None and (group.rule is None or estimator == "raft"):
            chosen = FIXED[estimator](rewards, won)
        if chosen is None:
            assert group.rule is not None
            chosen = (accepted if estimator == "reinforce" else class_conditional)(rewards, group.rule, won)
        if self.settings.keep is not None:
            chosen = down_sample(chosen, rewards, self.settings.keep, won)
        return GroupCoefficients(chosen.tolist())

    def observe(
        self, batch: OpenBatch, groups: Sequence[tuple[OpenGroup, ClosedGroup]], variances: Mapping[int, GroupVariance]
    ) -> None:
        if batch.relative_target and batch.relative_target == self.settings.variance_target:
            self.feedback.observe(batch.relative_target, with_progress(groups, variances))
        if self.capabilities.design == "sequential" and (ruled := [g for g, _ in groups if g.rule is not None]):
            self.spent(len(ruled), sum(len(g.rollout_ids) for g in ruled), sum(g.tokens for g in ruled))

    def spent(self, groups: int, rollouts: int, tokens: int) -> None:
        """Sequential design: adjust the price to the budget, given what the groups of a step under rules took. Nothing
        is adjusted if the policy chooses the number of prompts, which then follows the budget."""
        if self.capabilities.sets_prompt_count:
            return
        match self.settings.budget:
            case Rollouts(rollouts=per_prompt):
                ratio = rollouts / (per_prompt * groups)
            case Tokens(tokens=per_prompt):
                ratio = tokens / (per_prompt * groups)
            case _:
                return
        low, high = PRICE_FACTOR_RANGE
        # The change is limited, so that a first step that is far off does not make the price useless.
        factor = self.price_factor * math.exp(PRICE_RATE * max(-1.0, min(ratio - 1, 2.0)))
        self.price_factor = max(low, min(factor, high))

    # --- the rest of the interface ---

    def plan_whole_groups(self) -> None:
        if self.settings.variance_target:
            super().plan_whole_groups()

    def check_frequency(self, frequency: float) -> None:
        if frequency != 1 and self.capabilities.picks_prompts:
            raise ValueError(f"frequency = {frequency:g}: policy {self.settings.policy!r} chooses the prompts itself")

    def describe(self, prompts: Ints, features: Encoded) -> None:
        super().describe(prompts, features)
        if features.logits is not None:
            self._size_candidates(prompts)

    def expect_differences(self, parts: Sequence[HeldOutOutcomes]) -> None:
        super().expect_differences(parts)
        self._size_candidates(np.concatenate([part.prompts for part in parts]))

    def prompt_stats(
        self, prompts: Ints, version: int, rng: np.random.Generator | None = None, step: int = 0
    ) -> PromptStats:
        return replace(super().prompt_stats(prompts, version, rng, step), price_factor=self.price_factor)

    def states(self, prompts: Ints, version: int) -> Ints:
        estimates, policy = self.estimates, self.selector.elimination
        return policy.states(estimates.posterior(prompts, version), estimates.groups(prompts), self.grades(prompts))

    @property
    def gain_measure(self) -> Literal["signal", "variance"] | None:
        if self.capabilities.draws_prompts:
            return "signal" if self.capabilities.curriculum and any(self.draw.skipped_tokens.values()) else "variance"
        settings, budget = self.settings, self.settings.budget
        bounds = settings.min_rollouts, settings.max_rollouts
        bound = isinstance(budget, Rollouts) and self.control_rollouts in bounds
        alike = self.capabilities.equal_sizes or (bound and not self.capabilities.sets_prompt_count)
        return None if alike and not self.capabilities.changes_groups else "variance"

    def stopping_rule(self, saved: object) -> StoppingRule | None:
        return rule_from(saved) if isinstance(saved, dict) else None

    def state_dict(self) -> dict[str, Any]:
        state, selector = super().state_dict() | {"price_factor": self.price_factor}, self.selector.state_dict()
        if self.settings.variance_target:
            state["shares"] = msgspec.to_builtins(self.feedback)
        return state | ({"selector": selector} if selector else {})

    def load_state_dict(self, state: dict[str, Any]) -> None:
        super().load_state_dict(state)
        self.price_factor = state["price_factor"]
        self.feedback = msgspec.convert(state.get("shares", {}), RuleFeedback)
        if "selector" in state:
            self.selector.load_state_dict(state["selector"])


def _priors(stats: PromptStats) -> list[tuple[float, float]]:
    a, b = stats.posterior.matched()
    return list(zip(a.tolist(), b.tolist(), strict=True))
