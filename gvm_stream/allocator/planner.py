"""The plan of a batch (prompts, group sizes, weights and stopping rules), from the estimates of its prompts.

Under the default policy, whose formulas are in `rule.py`, a batch is planned in four steps:

1. Take the next prompts of the epoch as candidates, and estimate the gradient variance V and the cost c of each.
2. Choose the scale, and with it the rollouts n = scale * sqrt(V / c) of each candidate and the number of prompts.
3. Draw the prompts in proportion to curriculum weight * min(n, 1). Importance weights undo the second factor.
4. Give each prompt a `TargetRule`, which stops its sampling. A few get control groups of a fixed size instead.

Other policies have a `PromptSelector` choose the prompts, and then plan the group sizes themselves.
"""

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
from gvm_stream.allocator.estimates.variance import PromptEvidence, predicted_variance
from gvm_stream.allocator.feedback import RuleFeedback
from gvm_stream.allocator.objectives import weights
from gvm_stream.allocator.policies import Outcomes, Plan, Policy, PromptStats
from gvm_stream.allocator.prompts import Prompts
from gvm_stream.allocator.published.elimination import SOLVED
from gvm_stream.allocator.published.target import leave_one_out_rules
from gvm_stream.allocator.rule import (
    Adaptive,
    Candidates,
    Forecast,
    PriorBaseline,
    TargetRule,
    curriculum_weights,
    norm_ratios,
)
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
"""Greatest weight of an evaluation in the prior, in rollouts. Held-out prompts may differ from training prompts."""
PRIOR_SAMPLE = 1024
"""Number of prompts that stand for all of them before training."""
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
    between_prompt_variance: float = 0.0
    """The prompt's contribution to the variance between prompts, from `Policy.between_prompts`."""
    sampling_prob: float = 1.0
    """Sampling probability of the prompt relative to a uniform draw, from `Selection.sampling_probs`."""
    target_rule: TargetRule | None = None
    preference: float = 1.0
    """Curriculum weight at full strength, from `Adaptive.preferences`."""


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
        self.planned_variance: float | None = None
        """Planned variance of the mean gradient of the newest step, with a budget `Variance` or selected prompts."""
        self.relative_target = settings.relative_target if settings.coefficient == "rloo" else None
        """Target of the newest batch, in the unit of `Settings.variance_target`."""
        self.feedback = RuleFeedback()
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

    @property
    def curriculum_strength(self) -> float | None:
        """Strength of the curriculum of `adaptive`, from 0 to 1; None if there is none."""
        has_one = isinstance(self.policy, Adaptive) and self.policy.curriculum
        return self.feedback.curriculum.strength if has_one else None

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

        def stats_of(positions: Ints, stream: int) -> PromptStats:
            return self.prompt_stats(positions, version, self._rng(step, stream, len(exclude)), step)

        count, budget = self.settings.prompts_per_step, self._usable_budget(self.settings.budget)
        request = SelectionRequest(prompts, count, budget, version, busy, stats_of, self.shadow_share, exclude)
        if isinstance(self.policy, Adaptive):
            return self._plan_by_rule(self.policy, request)
        chosen = self.selector.choose(request)
        if not chosen.positions:
            return []
        return self.plan(chosen.positions, step, version, chosen.budget, chosen.selection, len(exclude))

    def candidates(self, stats: PromptStats, evidence: Sequence[PromptEvidence], strata: Ints) -> Candidates:
        """Return the estimates of these prompts that the policy `adaptive` needs."""
        rewards, slopes = self.recent_rewards.scale(()), self.feedback.model.slopes
        pass_or_fail = rewards.binary and rewards.gap > 0  # otherwise a baseline needs a second rollout
        fewest = min(max(stats.min_rollouts, 1 if pass_or_fail and not self._whole_groups else 2), stats.max_rollouts)
        return Candidates(
            variance=stats.weight**2 * np.array([predicted_variance(slopes, one.predictors()) for one in evidence]),
            cost=stats.cost,
            prompt_cost=stats.group_cost,
            prior_strength=np.array([one.a + one.b for one in evidence]) * (pass_or_fail or fewest == 1),
            norm_ratio=norm_ratios(stats) if pass_or_fail else np.ones(len(evidence)),
            preference=cast("Adaptive", self.policy).preferences(stats, strata),
            strength=self.feedback.curriculum.strength,
            min_rollouts=fewest,
            max_rollouts=stats.max_rollouts,
        )

    def _plan_by_rule(self, policy: Adaptive, request: SelectionRequest) -> list[PlannedGroup]:
        """Return the groups of `adaptive` (`rule.py`): take candidates, set the scale, and draw."""
        self._expect_gain(policy, request)
        draw, slopes = cast("WeightedDraw", self.selector), self.feedback.model.slopes
        positions = np.array(request.next(draw.candidates_for(self.feedback.prompts or request.size)), int)
        if not len(positions):
            return []
        stats, (strata, shares) = request.stats(positions, SELECTION_STREAM), request.prompts.strata.of(positions)
        evidence, rewards = self.feedback.evidence(stats, self.estimates), self.recent_rewards.scale(())
        candidates = self.candidates(stats, evidence, strata)
        scale, count = self._scale_and_count(candidates.forecast(), stats)
        keep_probs, curriculum = candidates.keep_probs(scale), candidates.curriculum
        control_share = self.shadow_share * (stats.max_rollouts > 1)
        drawn = draw.select(stats, count, strata, shares, control_share, curriculum * keep_probs)
        rounds, between_prompts = self.capabilities.design == "sequential", policy.between_prompts(stats)
        groups, ratios = [], candidates.norm_ratio.tolist()
        bounds = candidates.min_rollouts, candidates.max_rollouts
        for place, i in enumerate(drawn.indices.tolist()):
            sampling_prob = float(drawn.sampling_probs[place])
            known, weight, offset = evidence[i], float(stats.weight[i]), -stats.rng.random()
            importance = 1.0 if place < drawn.shadows else float(curriculum[i]) / sampling_prob
            control = place < drawn.shadows or stats.rng.random() < control_share * self.capabilities.curriculum
            rule, rollouts = None, math.ceil(max(self.control_rollouts, 2) + offset)
            if not control:
                own_scale = scale * weight / float(keep_probs[i])
                prior = PriorBaseline(known.a, known.b, self.recent_rewards.failure, rewards.gap, ratios[i])
                rule = TargetRule(known, slopes, own_scale, *bounds, rounds, offset, prior)
                rollouts = rule.read(()).round_end
            required = int(positions[i]), rollouts, weight * importance, (known.a, known.b), bool(control), None
            between = importance**2 * float(between_prompts[i])
            groups.append(PlannedGroup(*required, between, sampling_prob, rule, float(candidates.preference[i])))
        return groups

    def _scale_and_count(self, forecast: Forecast, stats: PromptStats) -> tuple[float, int]:
        """Return the scale of the rule and the number of prompts in the batch, and set `relative_target`."""
        settings, feedback = self.settings, self.feedback
        count, correction = settings.prompts_per_step, math.exp(feedback.correction)
        unit = 1 / (settings.reference_rollouts - 1)
        if target := settings.variance_target:
            self.relative_target = target * max(1.0, MIN_REWARD_VARIANCE / float(stats.reward_variance().mean()))
            return forecast.scale_for_variance(self.relative_target * unit / correction), count
        planned = count * settings.budget.rollouts / feedback.overrun
        if self.capabilities.sets_prompt_count:
            scale = forecast.best_scale()
            count = feedback.prompts = max(1, round(planned / forecast.at(scale)[0]))
            if count > len(stats.prompts):  # larger groups stand in for further prompts, unless these are solved
                unsolved = self.selector.elimination.states(stats.posterior, stats.groups, stats.grades) != SOLVED
                scale = max(scale, forecast.scale_for_size(unsolved.mean() * planned / len(unsolved)))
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
        stats = self.prompt_stats(np.array(prompts), version, rng, step)
        mean = max(self.control_rollouts, 2 if self.capabilities.curriculum else 1)
        share = self.shadow_share
        if budget is not None:  # keeps their share of all rollouts if the other groups have fewer
            share *= min(1.0, budget.rollouts / mean)
        if self.capabilities.curriculum:
            share /= 1 - share  # of those that were not drawn uniformly
        shadow = rng.random(len(prompts)) < share
        sampling_probs = np.ones(len(prompts))
        if selection is not None:
            stats, sampling_probs = replace(stats, weight=stats.weight * selection.weights), selection.sampling_probs
            shadow = (np.arange(len(prompts)) < selection.shadows) | (shadow & self.capabilities.curriculum)
        rollouts = (math.floor(mean) + (rng.random(len(prompts)) < mean % 1)).astype(np.int64)
        rules: list[StoppingRule | None] = [None] * len(prompts)
        rest, target_rules = np.flatnonzero(~shadow), list[TargetRule | None]([None] * len(prompts))
        if len(rest) and self.settings.variance_target:
            rounds = self.capabilities.design == "sequential"
            own_rules = leave_one_out_rules(
                self.feedback, stats.take(rest), self.estimates, self.settings, rounds=rounds
            )
            for i, own_rule in zip(rest.tolist(), own_rules, strict=True):
                target_rules[i], rollouts[i] = own_rule, own_rule.read(()).round_end
        elif len(rest):
            if isinstance(budget, Rollouts):  # the rollouts of shadow-uniform groups are part of the total
                per_prompt = (budget.rollouts * len(prompts) - int(rollouts[shadow].sum())) / len(rest)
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
        columns = (rollouts.tolist(), stats.weight.tolist(), _priors(stats), shadow.tolist(), rules)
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
        stats = self.prompt_stats(np.array(prompts), version, self._rng(step, 2), step)
        rollouts = self.policy.second_stage(stats, pilot, self.settings.budget)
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

    def prompt_stats(
        self, prompts: Ints, version: int, rng: np.random.Generator | None = None, step: int = 0
    ) -> PromptStats:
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
        capabilities = self.capabilities
        if not capabilities.draws_prompts:
            return PolicyPick(self.policy) if capabilities.picks_prompts else PromptSelector(self.policy)
        if capabilities.picks_prompts:
            warnings.warn(f"policy {self.settings.policy!r} draws its prompts: `select` has no effect", stacklevel=4)
        return WeightedDraw(self.policy, self.settings.budget.rollouts)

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
        if self.capabilities.draws_prompts and not isinstance(self.policy, Adaptive):
            self.selector.expect(self.prompt_stats(self._rng(0, 6).permutation(prompts)[:PRIOR_SAMPLE], 0))

    def _expect_gain(self, policy: Adaptive, request: SelectionRequest) -> None:
        """Let the first batches select by what is known of the prompts before training."""
        size, gain = len(request.prompts.ids), self.feedback.curriculum
        if policy.curriculum and size and not gain.is_measured:
            sample = self._rng(0, 6).choice(size, min(size, PRIOR_SAMPLE), replace=False)
            stats = self.prompt_stats(sample, request.version)
            gain.expect(stats, preferences := policy.preferences(stats, request.prompts.strata.of(sample)[0]))
            self.selector.expect(stats, curriculum_weights(preferences, gain.strength))

    def _rng(self, step: int, purpose: int, earlier: int = 0) -> np.random.Generator:
        key = self._seed, step, purpose
        return np.random.default_rng((*key, earlier) if earlier else key)

    def state_dict(self) -> dict[str, Any]:
        selector = self.selector.state_dict()
        state = {"price": self.price, "price_factor": self.price_factor, "costs": msgspec.to_builtins(self.costs)}
        if self.settings.variance_target or self.capabilities.meets_target:
            state["shares"] = msgspec.to_builtins(self.feedback)
        return state | ({"selector": selector} if selector else {})

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.price, self.price_factor = state["price"], state["price_factor"]
        self.costs = msgspec.convert(state.get("costs"), Costs | None) or self.costs
        self.feedback = msgspec.convert(state.get("shares", {}), RuleFeedback)
        if "selector" in state:
            self.selector.load_state_dict(state["selector"])


def _priors(stats: PromptStats) -> list[tuple[float, float]]:
    a, b = stats.posterior.matched()
    return list(zip(a.tolist(), b.tolist(), strict=True))
