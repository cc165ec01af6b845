"""The objective that the estimator of a run follows. It is described by c(p), the factor by which the estimator scales
the gradient of a prompt with pass rate p. `allocator.implied_objective` computes it by enumeration. If
c(p) is 1 everywhere, the objective is the mean reward."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

import numpy as np

from gvm_stream.allocator.adaptive.rule import Adaptive
from gvm_stream.allocator.arrays import Floats
from gvm_stream.allocator.objectives import Log, Objective, Own, Power, weights
from gvm_stream.allocator.online import make_planner
from gvm_stream.allocator.planner import GroupPlanner
from gvm_stream.allocator.policies import make_policy
from gvm_stream.allocator.policies.stopping_rule import Counts, StoppingRule
from gvm_stream.allocator.published.planner import PolicyPlanner
from gvm_stream.allocator.published.reinforce_ada import ReinforceAda
from gvm_stream.allocator.published.stopping import Rule, Weights, implied_objective, pool_baseline
from gvm_stream.allocator.published.upfront import GvmTwoStage, ReinforceAdaEst
from gvm_stream.allocator.statistics.posterior import Posterior
from gvm_stream.config import Config
from gvm_stream.config.allocator_settings import allocator_settings
from gvm_stream.methods import load_methods

POINTS = np.linspace(0.02, 0.98, 49)
UNBIASED = ("rloo", "opo", "opob", "otb", "shrunken", "raft", "dr_grpo", "remax", "poise")
"""Advantages whose expected gradient is the gradient of p up to a constant factor, if the number of rollouts is fixed
beforehand."""


class Implied(NamedTuple):
    values: Sequence[float]
    """The values of c at `POINTS`. Empty if they are not known."""
    text: str


def implied(config: Config, design: str) -> Implied:
    """Return the objective that the estimator of this configuration follows. `design` is the design that the run
    used."""
    allocation, advantage = config.allocation, config.learner.advantage
    n = max(2, round(allocation.rollouts_per_prompt))
    if ":" in allocation.policy:  # a report runs no code that a run directory names
        return Implied((), f'What the policy "{allocation.policy}" does to the weights of prompts is not known.')
    if advantage == "grpo":
        curve = _under(Rule(n), _standardised)
        text = (
            f"Dividing by the standard deviation (GRPO, {n} rollouts) gives more weight to very easy and hard prompts."
        )
    elif advantage in UNBIASED:
        curve, text = np.ones(len(POINTS)), "Every prompt's gradient counts the same, whatever its difficulty."
    elif advantage in ("allocated", "posterior"):
        curve, text = _of_allocator(config, design, n)
        if allocation.coefficient == "rloo" and (failed := config.learner.advantage_options.get("failed", 1)) != 1:
            curve = curve * (1 - POINTS + failed * POINTS)
            text = f"Failed rollouts have the weight {failed:g}, which scales a gradient by 1 - p + {failed:g} p."
            if config.learner.advantage_options.get("graded"):
                text += " That holds only while the rewards have two values."
        if design == "sequential" and config.learner.aggregate == "token_mean":
            text += " With token_mean, a group also counts by its size, which its rewards have decided."
    else:
        return Implied(
            (), f'What the advantage "{advantage}" does to the weights of prompts is not known in closed form.'
        )
    settings = allocator_settings(allocation, max_tokens=load_methods(config, "none").max_cost, steps=config.run.steps)
    planner = make_planner(settings, settings.make_estimates(), seed=0)
    emphasis = _emphasis(planner)
    if np.ptp(emphasis):
        curve = curve * emphasis / emphasis.mean()
        text = (
            f"{allocation.policy} prefers some prompts, so training follows a curriculum and not the mean reward. This "
            "is for prompts that differ in their pass rate alone."
        )
        if allocation.policy == "adaptive":
            text += (
                " The curve is that of the curriculum at full strength, and is flatter at a lower one. Hard prompts "
                "count more than it shows if similar prompts are hard too."
            )
    if planner.objective != Own():
        curve = curve * weights(planner.objective, POINTS, allocation.coefficient)
        text += f" The curve includes the weights of the objective {_formula(planner.objective)}."
    return Implied(curve.tolist(), text)


def _formula(objective: Objective) -> str:
    if isinstance(objective, Power):
        return "√p" if objective.a == 0.5 else f"p^{objective.a:g}"
    return "log p" if isinstance(objective, Log) else "p"


def _emphasis(planner: GroupPlanner) -> Floats:
    """Return the emphasis that the policy puts on prompts with the pass rates `POINTS`, by sampling them more often or
    by weights."""
    planner.estimates.grow(len(POINTS))
    known = Posterior.exactly(POINTS)
    view = replace(planner.prompt_stats(np.arange(len(POINTS)), 0), posterior=known)
    if isinstance(planner.policy, Adaptive) and planner.policy.curriculum:
        return planner.policy.preferences(view, np.zeros(len(POINTS), np.int64))
    if isinstance(planner, PolicyPlanner) and planner.capabilities.curriculum:
        return planner.selector.elimination.chances(view)
    return np.ones(len(POINTS)) * planner.policy.objective_factors(known)


def _of_allocator(config: Config, design: str, n: int) -> tuple[Floats, str]:
    """Return c at `POINTS` and a sentence about it, for the coefficients that the allocator gives out with every
    group."""
    allocation = config.allocation
    if design == "reference":
        policy = make_policy(allocation.policy, allocation.options)
        if isinstance(policy, ReinforceAda):
            rule = Rule(policy.round_size, policy.max_rounds, *policy.exit())
            text = (
                "Stopping on the counts and keeping a balanced subset re-weight the prompts: this method, as published,"
            )
            return _under(rule, pool_baseline(policy.keep)), f"{text} does not follow the mean reward."
        if isinstance(policy, ReinforceAdaEst):
            eps = policy.eps
            return _under(Rule(n), lambda rule, counts: _by_root_mean(counts, eps)), (
                f"Dividing by the root of the mean reward (here with {n} rollouts) makes it roughly the root of p."
            )
        if isinstance(policy, GvmTwoStage):
            base, text = _of_estimator(allocation.coefficient, n)
            kept = 1 - (1 - POINTS) ** policy.pilot
            return base * kept, f"{text} Prompts without a success in the pilot of {policy.pilot} are left out."
    return _of_estimator(allocation.coefficient, n)


def _of_estimator(coefficient: str, n: int) -> tuple[Floats, str]:
    if coefficient == "raft":
        return (1 - (1 - POINTS) ** n) / POINTS, (
            f"The gradient of log p, hard prompts first, as far as {n} rollouts find a success."
        )
    return np.ones(len(POINTS)), (
        "Every prompt's gradient counts the same, whatever its difficulty and however many rollouts it got: allocation "
        "changes the noise, not the objective."
    )


def _under(rule: StoppingRule, estimator: Weights) -> Floats:
    return np.array([implied_objective(rule, p, estimator) for p in POINTS.tolist()])


def _standardised(rule: StoppingRule, counts: Counts) -> tuple[float, float]:
    """Return the weights of successes and failures in GRPO (arXiv 2402.03300), whose estimate is the mean of (reward -
    mean) / standard deviation times the score."""
    s, f = counts
    n = s + f
    weight = s * f / n**2 / math.sqrt(s * f / (n * (n - 1))) if s and f else 0.0
    return weight, weight


def _by_root_mean(counts: Counts, eps: float) -> tuple[float, float]:
    """Return the weights of successes and failures in Reinforce-Ada-Est (arXiv 2510.04996 v3), whose estimate is the
    mean of (reward - mean) / sqrt(mean + eps) times the score."""
    s, f = counts
    n = s + f
    weight = s * f / n**2 / math.sqrt(s / n + eps)
    return weight, weight
