"""The plan of a batch (prompts, group sizes, weights and stopping rules), from the estimates of its prompts."""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, Literal, NamedTuple, cast

import msgspec
import numpy as np

from gvm_stream.allocator.apportionment import SLACK
from gvm_stream.allocator.arrays import Ints
from gvm_stream.allocator.budget import AnyBudget, Price, Rollouts, Tokens, Variance
from gvm_stream.allocator.costs import Costs, TimeModel, is_amount
from gvm_stream.allocator.estimates.features import Encoded
from gvm_stream.allocator.estimates.population import HeldOutOutcomes
from gvm_stream.allocator.estimates.table import Estimates
from gvm_stream.allocator.estimates.variance import predicted_variance
from gvm_stream.allocator.feedback import TargetShares
from gvm_stream.allocator.objectives import weights
from gvm_stream.allocator.policies import Outcomes, Plan, Policy, PromptStats
from gvm_stream.allocator.prompts import Prompts
from gvm_stream.allocator.published.target import leave_one_out_rules
from gvm_stream.allocator.rule import Adaptive, Candidates, Forecast, PriorBaseline, TargetRule, norm_ratios
from gvm_stream.allocator.selection.base import (
    SELECTION_STREAM,
    PolicyPick,
    PromptSelector,
    Selection,
    SelectionRequest,
)
from gvm_stream.allocator.selection.draw import WeightedDraw
from gvm_stream.allocator.settings import Settings
from gvm_stream.allocator.statistics.grades import Grades
from gvm_stream.allocator.statistics.reward_scale import RecentRewards, RewardFloor
from gvm_stream.allocator.stopping import StoppingRule

PRICE_RATE = 0.3
"""Sequential design: after each step the price is multiplied by exp(PRICE_RATE (spent / budget - 1))."""
PRICE_FACTOR_RANGE = (1e-3, 1e3)
MAX_EXPECTED = 64
"""Number of rollouts that an evaluation counts for at most, since its prompts are not those of training."""
MIN_REWARD_VARIANCE = 0.01
"""Mean of p (1 - p) below which a given target refers to a pool with this mean. Equal groups have next to no variance
on solved prompts, and half of that is not worth twice the rollouts."""


class PlannedGroup(NamedTuple):
    """A group to sample. With a `rule` or a `target_rule`, `rollouts` is the size of its first round."""

    prompt: int
    rollouts: int
    weight: float
    prior: tuple[float, float]
    shadow: bool
    rule: StoppingRule | None
    spread: float = 0.0
    """The prompt's contribution to the variance between prompts, from `Policy.between_prompts`."""
    chance: float = 1.0
    """Sampling probability of the prompt relative to a uniform draw, from `Selection.chances`."""
    target_rule: TargetRule | None = None


class Planner:
    """Applies the policy to the prompts of a step. All that it uses comes from earlier groups, or from (seed, step)."""

    def __init__(self, settings: Settings, estimates: Estimates, seed: int, policy: Policy | None = None) -> None:
        """Use `policy`, if it is given, instead of that of the settings."""
        if policy and settings.variance_target:
            raise ValueError(f"policy = {policy!r} conflicts with variance_target, which sets the group sizes")
        self.settings = settings
        self.policy: Policy = policy or settings.make_policy()
        self.capabilities = settings.capabilities_of(policy) if policy else settings.capabilities
        self.selector = self._make_selector()
        self.variance_target: float | None = None
        """Planned variance of the mean gradient of the newest step, with a budget `Variance` or selected prompts."""
        self.relative_target = settings.relative_target if settings.coefficient == "rloo" else None
        """Target of the newest batch, in the unit of `Settings.variance_target`."""
        self.shares = TargetShares()
        self.steps = settings.steps
        """Number of batches of the run, for `PromptStats.steps`. A caller that ends the run earlier sets it."""
        self.price = math.nan
        """Decrease of variance per token of the last rollout granted in the newest step."""
        self.price_factor = 1.0
        self.costs: Costs | None = None
        """The costs in seconds by which the policy allocates; None for tokens."""
        self.signal_threshold = math.inf
        """The `threshold` of `RewardScale.has_signal`. A caller whose baseline is the estimated pass rate sets it."""
        self.uses_reward_scale = True
        """False during the replay of a journal from before there were a `RewardScale` and a `RewardFloor`."""
        self.recent_rewards, self.reward_floor = RecentRewards(), RewardFloor()
        self._whole_groups = False
        self.estimates = estimates
        self._seed = seed
        self.shadow_share = 0.0 if settings.capabilities.is_control else settings.shadow_uniform
        """Share of the groups that are controls on uniformly drawn prompts."""
        self.control_rollouts = settings.control_rollouts
        if self.capabilities.curriculum:  # half of them are drawn uniformly, half among the selected prompts
            self.shadow_share *= 0.5 if settings.max_rollouts > 1 else 0.0

    @property
    def gain_measure(self) -> Literal["signal", "variance"] | None:
        """The quantity by which the gain over uniform allocation is measured; None if the control (shadow-uniform)
        groups do not differ from the others."""
        if self.capabilities.draws_prompts:
            return "signal" if self.capabilities.curriculum and self.selector.has_skipped else "variance"
        settings, budget = self.settings, self.settings.budget
        bounds = settings.min_rollouts, settings.max_rollouts
        bound = isinstance(budget, Rollouts) and self.control_rollouts in bounds
        alike = self.capabilities.equal_sizes or (bound and not self.capabilities.sets_prompt_count)
        return None if alike and not self.capabilities.changes_groups else "variance"

    def plan_whole_groups(self) -> None:
        """Meet a variance target in one round from now on, for rewards that compare the responses of a group."""
        if self.settings.variance_target or self.capabilities.meets_target:
            self.capabilities, self._whole_groups = replace(self.capabilities, design="planned"), True

    def describe(self, prompts: Ints, features: Encoded) -> None:
        self.estimates.population.describe(prompts, features)
        if features.logits is not None:
            self._size_candidates(prompts)

    def expect(self, prompts: Ints, successes: float, failures: float) -> None:
        """Raise ValueError for bad counts, or unless the estimates are learned."""
        for name, count in (("successes", successes), ("failures", failures)):
            if not is_amount(count):
                raise ValueError(f"{name} = {count!r:.40} must be a finite number of at least 0")
        population, share = self.estimates.population, min(1.0, MAX_EXPECTED / max(successes + failures, 1))
        if successes + failures:
            population.expect(prompts, share * successes, share * failures)

    def expect_differences(self, parts: Sequence[HeldOutOutcomes]) -> None:
        """Take the outcomes of an evaluation by label. Raise ValueError unless the estimates are learned."""
        capped = [part._replace(rollouts=min(part.rollouts, MAX_EXPECTED)) for part in parts]
        self.estimates.population.expect_differences(capped)
        self._size_candidates(np.concatenate([part.prompts for part in parts]))

    def plan_batch(
        self,
        prompts: Prompts,
        step: int,
        version: int,
        busy: Callable[[int], bool],
        exclude: frozenset[int] = frozenset(),
    ) -> list[PlannedGroup]:
        """Select the prompts of a batch and return their groups; none if no prompt can be sampled. `busy` tells whether
        a prompt has an open group, and `exclude` has the prompts of the batch's earlier draws."""

        def stats(positions: Ints, stream: int) -> PromptStats:
            return self.view(positions, version, self._rng(step, stream, len(exclude)), step)

        count, budget = self.settings.prompts_per_step, self._known(self.settings.budget)
        request = SelectionRequest(prompts, count, budget, version, busy, stats, self.shadow_share, exclude)
        if isinstance(self.policy, Adaptive):
            return self._plan_by_rule(self.policy, request)
        chosen = self.selector.choose(request)
        if not chosen.positions:
            return []
        return self.plan(chosen.positions, step, version, chosen.budget, chosen.selection, len(exclude))

    def _plan_by_rule(self, policy: Adaptive, request: SelectionRequest) -> list[PlannedGroup]:
        """Return the groups of `adaptive` (`rule.py`): take candidates, set the scale, and draw."""
        draw, slopes = cast("WeightedDraw", self.selector), self.shares.model.slopes
        if not len(positions := np.array(request.next(draw.candidates_for(self.shares.prompts or request.size)), int)):
            return []
        view, (strata, shares) = request.stats(positions, SELECTION_STREAM), request.prompts.strata.of(positions)
        evidence, rewards = self.shares.evidence(view, self.estimates), self.recent_rewards.scale(())
        pass_or_fail = rewards.binary and rewards.gap > 0  # otherwise a baseline needs a second rollout
        fewest = min(max(view.min_rollouts, 1 if pass_or_fail and not self._whole_groups else 2), view.max_rollouts)
        candidates = Candidates(
            view.weight**2 * np.array([predicted_variance(slopes, one.predictors()) for one in evidence]),
            view.cost,
            view.group_cost,
            np.array([one.a + one.b for one in evidence]) * (pass_or_fail or fewest == 1),
            norm_ratios(view) if pass_or_fail else np.ones(len(positions)),
            policy.curriculum_weights(view, strata),
            fewest,
            view.max_rollouts,
        )
        scale, count = self._scale_and_count(candidates.forecast(), view)
        kept = candidates.kept(scale)
        share = self.shadow_share * (view.max_rollouts > 1)
        drawn = draw.select(view, count, strata, shares, share, candidates.curriculum * kept)
        rounds, spread = self.capabilities.design == "sequential", policy.between_prompts(view)
        groups, ratios = [], candidates.norm_ratio.tolist()
        for place, (i, chance) in enumerate(zip(drawn.indices.tolist(), drawn.chances.tolist(), strict=True)):
            known, weight, offset = evidence[i], float(view.weight[i]), -view.rng.random()
            importance = 1.0 if place < drawn.shadows else float(candidates.curriculum[i]) / chance
            control = place < drawn.shadows or view.rng.random() < share * self.capabilities.curriculum
            rule, rollouts = None, math.ceil(max(self.control_rollouts, 2) + offset)
            if not control:
                own_scale = scale * weight / float(kept[i])
                prior = PriorBaseline(known.a, known.b, self.recent_rewards.failure, rewards.gap, ratios[i])
                rule = TargetRule(known, slopes, own_scale, fewest, view.max_rollouts, rounds, offset, prior)
                rollouts = rule.read(()).wanted
            required = int(positions[i]), rollouts, weight * importance, (known.a, known.b), bool(control), None
            groups.append(PlannedGroup(*required, importance**2 * float(spread[i]), chance, rule))
        return groups

    def _scale_and_count(self, forecast: Forecast, view: PromptStats) -> tuple[float, int]:
        """Return the scale of the rule and the number of prompts in the batch, and set `relative_target`."""
        settings, shares = self.settings, self.shares
        count, correction = settings.prompts_per_step, math.exp(shares.correction)
        unit = 1 / (settings.reference_rollouts - 1)
        if target := settings.variance_target:
            self.relative_target = target * max(1.0, MIN_REWARD_VARIANCE / float(view.reward_variance().mean()))
            return forecast.scale_for_variance(self.relative_target * unit / correction), count
        planned = count * settings.budget.rollouts / shares.overrun
        if self.capabilities.sets_prompt_count:
            scale = forecast.best_scale()
            count = shares.prompts = max(1, round(planned / forecast.at(scale)[0]))
            if count > len(view.prompts):  # there are no further prompts to spend a saving on
                scale = forecast.scale_for_size(planned / len(view.prompts))
        else:
            scale = forecast.scale_for_size(planned / count)
        self.relative_target = correction * forecast.at(scale)[1] / unit
        return scale, count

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
        rng = self._rng(step, 0, earlier)
        view = self.view(np.array(prompts), version, rng, step)
        mean = max(self.control_rollouts, 2 if self.capabilities.curriculum else 1)
        share = self.shadow_share
        if budget is not None:  # keeps their share of all rollouts if the other groups have fewer
            share *= min(1.0, budget.rollouts / mean)
        if self.capabilities.curriculum:
            share /= 1 - share  # of those that were not drawn uniformly
        shadow = rng.random(len(prompts)) < share
        chances = np.ones(len(prompts))
        if selection is not None:
            view, chances = replace(view, weight=view.weight * selection.weights), selection.chances
            shadow = (np.arange(len(prompts)) < selection.shadows) | (shadow & self.capabilities.curriculum)
        rollouts = (math.floor(mean) + (rng.random(len(prompts)) < mean % 1)).astype(np.int64)
        rules: list[StoppingRule | None] = [None] * len(prompts)
        rest, targets = np.flatnonzero(~shadow), list[TargetRule | None]([None] * len(prompts))
        if len(rest) and self.settings.variance_target:
            rounds = self.capabilities.design == "sequential"
            shares = leave_one_out_rules(self.shares, view.take(rest), self.estimates, self.settings, rounds=rounds)
            for i, target in zip(rest.tolist(), shares, strict=True):
                targets[i], rollouts[i] = target, target.read(()).wanted
        elif len(rest):
            if isinstance(budget, Rollouts):  # the rollouts of shadow-uniform groups are part of the total
                left = (budget.rollouts * len(prompts) - int(rollouts[shadow].sum())) / len(rest)
                budget = Rollouts(rollouts=min(max(left, view.min_rollouts), view.max_rollouts))
            plan = self._apply(view.take(rest), self._known(budget or self.settings.budget))
            if plan.rollouts.min() < 0:
                raise ValueError(f"policy {self.settings.policy!r} plans {plan.rollouts.min()} rollouts for a prompt")
            rollouts[rest] = plan.rollouts
            self.price = plan.price
            if plan.rules is not None:
                for i, rule in zip(rest.tolist(), plan.rules, strict=True):
                    rules[i] = rule
        plans_variance = not self.settings.variance_target and (selection is not None or self.settings.relative_target)
        if plans_variance and self.estimates.knows_costs:  # before, the unit of the squared norms is not known
            self.variance_target = self._target(view, rollouts)
        columns = (rollouts.tolist(), view.weight.tolist(), _priors(view), shadow.tolist(), rules)
        spread = self.policy.between_prompts(view).tolist()
        return [PlannedGroup(*row) for row in zip(prompts, *columns, spread, chances.tolist(), targets, strict=True)]

    def stand_in(self, prompt: int, rollouts: int, version: int) -> PlannedGroup:
        """Return the plan of a replacement group, for a prompt that takes the place of one that was filtered out."""
        view = self.view(np.array([prompt]), version)
        return PlannedGroup(prompt, rollouts, float(view.weight[0]), _priors(view)[0], shadow=False, rule=None)

    def second_stage(self, prompts: list[int], pilot: tuple[Outcomes, ...], step: int, version: int) -> list[int]:
        """Return the numbers of further rollouts once the pilot of the whole step has ended."""
        view = self.view(np.array(prompts), version, self._rng(step, 2), step)
        rollouts = self.policy.second_stage(view, pilot, self.settings.budget)
        assert rollouts is not None, "two_stage says that the policy has one"
        return [int(n) for n in rollouts]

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

    def view(self, prompts: Ints, version: int, rng: np.random.Generator | None = None, step: int = 0) -> PromptStats:
        s, e = self.settings, self.estimates
        posterior = e.posterior(prompts, version)
        cost = e.costs(prompts)
        success, failure = e.grad_sq_norms(prompts, cost)
        return PromptStats(
            prompts=prompts,
            posterior=posterior,
            grad_sq_norm_success=success,
            grad_sq_norm_failure=failure,
            cost=cost,
            weight=weights(s.objective, posterior.mean(), s.coefficient)
            * self.policy.unwrapped().objective_factors(posterior),
            groups=e.groups(prompts),
            version=version,
            coefficient=s.coefficient,
            min_rollouts=s.min_rollouts,
            max_rollouts=s.max_rollouts,
            price_factor=self.price_factor,
            rng=rng or self._rng(0, 3),
            group_cost=e.group_costs(prompts),
            entropy=e.entropies(prompts),
            step=step,
            steps=self.steps,
            grades=self.grades(prompts),
            prompt_tokens=e.prompt_tokens(prompts),
            time=self.time_model(self.costs) if self.costs else None,
        )

    def time_model(self, costs: Costs) -> TimeModel:
        rollouts = self.settings.budget.rollouts
        return TimeModel(costs, round(rollouts), rollouts * self.settings.prompts_per_step)

    def grades(self, prompts: Ints) -> Grades | None:
        return self.estimates.rewards.grades(prompts) if self.settings.coefficient == "rloo" else None

    def _make_selector(self) -> PromptSelector:
        does = self.capabilities
        if not does.draws_prompts:
            return PolicyPick(self.policy) if does.picks_prompts else PromptSelector(self.policy)
        if does.picks_prompts:
            warnings.warn(f"policy {self.settings.policy!r} draws its prompts: `select` has no effect", stacklevel=4)
        return WeightedDraw(self.policy, self.settings.budget.rollouts)

    def _target(self, view: PromptStats, rollouts: Ints) -> float:
        """Return the variance target: that of the budget, or else the expected variance of the plan."""
        budget, variance = self._known(self.settings.budget), view.variance() / len(rollouts) ** 2
        if isinstance(budget, Variance):
            return budget.relative * float(variance.sum()) / (budget.rollouts - view.offset)
        if self.capabilities.design != "planned":
            rollouts = self._apply(view, budget, planned=True).rollouts
        return float((variance / (rollouts - view.offset)).sum())

    def _known(self, budget: AnyBudget) -> AnyBudget:
        """Return `budget`, or a budget in rollouts if it needs token costs and no response length is known yet."""
        if isinstance(budget, Tokens | Price) and not self.estimates.knows_costs:
            return Rollouts(rollouts=budget.rollouts)
        return budget

    def _apply(self, view: PromptStats, budget: AnyBudget, *, planned: bool = False) -> Plan:
        plan = self.policy.plan if planned or self.capabilities.design == "planned" else self.policy.plan_rounds
        if isinstance(budget, Tokens):
            # Responses may grow until the least rollouts cost more than the budget, which is then raised to that cost.
            # The factor allows for rounding.
            floor = view.min_rollouts * float(view.cost.mean()) * (1 + SLACK)
            budget = Tokens(rollouts=budget.rollouts, tokens=max(budget.tokens, floor))
        return plan(view, budget)

    def _size_candidates(self, prompts: Ints) -> None:
        if self.capabilities.draws_prompts:
            self.selector.expect(self.view(self._rng(0, 6).permutation(prompts)[:1024], 0))

    def _rng(self, step: int, purpose: int, earlier: int = 0) -> np.random.Generator:
        key = self._seed, step, purpose
        return np.random.default_rng((*key, earlier) if earlier else key)

    def state_dict(self) -> dict[str, Any]:
        selector = self.selector.state_dict()
        state = {"price": self.price, "price_factor": self.price_factor, "costs": msgspec.to_builtins(self.costs)}
        if self.settings.variance_target or self.capabilities.meets_target:
            state["shares"] = msgspec.to_builtins(self.shares)
        return state | ({"selector": selector} if selector else {})

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.price, self.price_factor = state["price"], state["price_factor"]
        self.costs = msgspec.convert(state.get("costs"), Costs | None) or self.costs
        self.shares = msgspec.convert(state.get("shares", {}), TargetShares)
        if "selector" in state:
            self.selector.load_state_dict(state["selector"])


def _priors(view: PromptStats) -> list[tuple[float, float]]:
    a, b = view.posterior.matched()
    return list(zip(a.tolist(), b.tolist(), strict=True))
