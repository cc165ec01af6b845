"""The rule that samples a prompt until its share of the variance target is met, and weights its rollouts.

The estimate of the prompt's gradient is a weighted mean over its rollouts. Before each one, the rule works out how many
are still needed, and gives it an equal part of the weight that is left. Sampling stops when the weights add up to 1. A
weight depends only on rollouts that were launched earlier, so the errors form a martingale, and the mean is unbiased
whatever the rule has read: rewards, lengths or norms (variance spending: Fisher, Statistics in Medicine 17, 1998).
"""

from __future__ import annotations

from collections.abc import Sequence
from copy import copy
from math import ceil, exp, log, sqrt
from operator import mul
from typing import NamedTuple

import msgspec

from gvm_stream.allocator.types import Scored

FIRST_ROUND = 1 / 3
"""Least share of the rollouts that seem to be needed which a round launches."""
GROWTH = 2
"""Maximum size of a round, as a multiple of the rollouts that have ended."""
MIN_RELATIVE = 1e-3
"""Least reward variance and squared norm, relative to the usual ones."""


class PromptEvidence(msgspec.Struct):
    """Evidence on a prompt, from earlier groups and from the rollouts of this one so far."""

    a: float
    b: float
    """Beta parameters of the pass rate."""
    cost: float
    """Expected tokens of a rollout."""
    rollouts: float
    """Number of rollouts that `cost` and `within` rest on."""
    norm: float
    """Mean squared gradient norm, in `norm_unit`."""
    norms: float
    """Number of rollouts that `norm` rests on."""
    gap: float
    within: float
    """`Grades`, in `reward_unit`."""
    norm_unit: float
    reward_unit: float
    """Units are 0 while they are not known."""

    def add(self, outcome: Scored, last_of_class: float | None) -> None:
        """Count a rollout. `last_of_class` is the group's last reward with the same success, if there is one."""
        self.a, self.b = self.a + outcome.accepted, self.b + (not outcome.accepted)
        self.rollouts += 1
        self.cost += (max(outcome.tokens + outcome.extra_cost, 1) - self.cost) / self.rollouts
        if outcome.grad_sq_norm is not None and self.norm_unit:
            self.norms += 1
            self.norm += (min(outcome.grad_sq_norm / self.norm_unit, 1 / MIN_RELATIVE) - self.norm) / self.norms
        if last_of_class is not None and self.reward_unit:
            within = (outcome.reward - last_of_class) ** 2 / 2 / self.reward_unit
            self.within += (min(within, 1 / MIN_RELATIVE) - self.within) / self.rollouts

    def predictors(self) -> tuple[float, ...]:
        """Return the inputs of `VarianceModel`."""
        total = self.a + self.b
        reward_variance = self.gap * self.a * self.b / total / (total + 1) + self.within
        ease, norm = self.a / total - 0.5, log(self.norm + MIN_RELATIVE)
        return log(reward_variance + MIN_RELATIVE), log(self.cost), norm, ease, ease * norm


def predicted_variance(slopes: Sequence[float], predictors: Sequence[float]) -> float:
    """Return the variance of one rollout's gradient, up to a factor that is the same for all prompts."""
    return exp(sum(map(mul, slopes, predictors)))


class TargetProgress(NamedTuple):
    wanted: int
    """Number of scored rollouts at the end of the current round. The group is complete if it has so many."""
    weights: list[float]
    predictors: list[tuple[float, ...]]
    """Predictors before each rollout."""
    variance_ratio: float
    """Predicted variance over the prompt's share of the target. It is above 1 only if `max_rollouts` were too few."""


class TargetRule(msgspec.Struct, frozen=True):
    """A prompt with the variance V and the cost c of a rollout needs n = 1/2 + `scale` sqrt(V / c) rollouts (Neyman
    allocation), so its share of the target is V / n. Both follow the evidence, unless there is only one round."""

    evidence: PromptEvidence
    slopes: tuple[float, ...]
    scale: float
    min_rollouts: int
    max_rollouts: int
    rounds: bool

    def read(self, scored: Sequence[Scored]) -> TargetProgress:
        """Return the state of a group after these rollouts, which are in launch order."""
        evidence, weights, predictors = copy(self.evidence), list[float](), []
        left, wanted, variance, share, last = 1.0, 0, 0.0, 0.0, dict[bool, float]()
        for ended, outcome in enumerate([*scored, None]):
            per_rollout = predicted_variance(self.slopes, known := evidence.predictors())
            needed = 0.5 + self.scale * sqrt(per_rollout / evidence.cost)
            more = ceil(left * max(needed, self.min_rollouts) - 1e-9)
            more = min(max(more, wanted - ended), self.max_rollouts - ended)
            if wanted == ended:
                size = max(GROWTH * ended, ceil(FIRST_ROUND * more), self.min_rollouts)
                wanted += min(more, size) if self.rounds else more
            if outcome is None:
                break
            weights.append(weight := left / more)
            predictors.append(known)
            left -= weight
            variance += weight**2 * per_rollout
            share += weight * per_rollout / needed
            if self.rounds:
                evidence.add(outcome, last.get(outcome.accepted))
                last[outcome.accepted] = outcome.reward
        return TargetProgress(wanted, weights, predictors, round(variance / share, 6) if share else 0.0)
