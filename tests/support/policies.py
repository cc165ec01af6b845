"""What a policy is shown, made from counts."""

from __future__ import annotations

import numpy as np

from gvm_stream.allocator.arrays import Floats
from gvm_stream.allocator.policies import Coefficient, Outcomes, PromptStats
from gvm_stream.allocator.policies.stopping_rule import StoppingRule
from gvm_stream.allocator.statistics.posterior import Posterior

Beta = tuple[float, float]


def view(
    betas: list[Beta],
    *,
    success: list[float] | None = None,
    failure: list[float] | None = None,
    cost: list[float] | None = None,
    weight: list[float] | None = None,
    coefficient: Coefficient = "rloo",
    least: int = 2,
    most: int = 32,
    price_factor: float = 1.0,
    seed: int = 0,
    entropy: list[float] | None = None,
    step: int = 0,
    steps: int | None = None,
) -> PromptStats:
    """Of prompts with these posteriors, alike in what is not given. Positions start at 100."""
    count = len(betas)
    a, b = np.array(betas).T

    def ones(given: list[float] | None) -> Floats:
        return np.ones(count) if given is None else np.array(given)

    return PromptStats(
        prompts=np.arange(100, 100 + count),
        posterior=Posterior.of(a, b),
        grad_sq_norm_success=ones(success),
        grad_sq_norm_failure=ones(failure),
        cost=ones(cost),
        weight=ones(weight),
        groups=np.ones(count, np.int64),
        version=0,
        coefficient=coefficient,
        min_rollouts=least,
        max_rollouts=most,
        price_factor=price_factor,
        rng=np.random.default_rng(seed),
        entropy=np.full(1, np.nan) if entropy is None else np.array(entropy),
        step=step,
        steps=steps,
    )


def outcomes(*rewards: float) -> Outcomes:
    return Outcomes(np.array(rewards, np.float64), np.ones(len(rewards), np.int64), None)


def expected_rollouts(rule: StoppingRule, p: float) -> float:
    """Return the mean number of rollouts that the rule samples at success probability `p`."""
    return sum(paths * p**s * (1 - p) ** f * (s + f) for (s, f), paths in rule.ends.items())
