"""The rule of the policy `adaptive`: select prompts, and sample each until its share of the variance target is met.

    n             = scale * f'(p) * sqrt(V / c)            rollouts that a prompt needs (Neyman allocation)
    u             = 1 + strength * (preference - 1)        its weight in the curriculum
    probability   ~ u * min(n, 1)                          of drawing it; its importance weight is 1 / min(n, 1)
    w[j]          = weight left / rollouts left            of rollout j; sampling stops when the weights add up to 1
    gradient      = sum(w * (r - baseline) * grad log pi)  for the rewards r; it is multiplied by f'(p)

f is the objective, V the variance of one rollout's gradient (`variance.py`), and c its tokens. `curriculum.py` has the
preference and the strength, `baseline.py` the baseline, and `subsampling.py` the choice of the rollouts to train on.

V and c, and so n, are estimated anew after every rollout. A weight depends only on rollouts that were launched earlier,
so the gradient is unbiased whatever the rule has read: rewards, lengths or norms (variance spending: Fisher, Statistics
in Medicine 17, 1998).

The scale is that which meets a given target. By default it is that at which a further rollout lowers the variance as
much for its tokens as a further prompt does (two-stage sampling: Cochran, Sampling Techniques, 1977, chapter 10).
A prompt whose baseline would be poor in a small group then gets a larger one, and is drawn more rarely in turn.
"""

from __future__ import annotations

from collections.abc import Sequence
from copy import copy
from dataclasses import replace
from math import ceil, sqrt
from typing import NamedTuple

import msgspec
import numpy as np

from gvm_stream.allocator.adaptive.baseline import PriorBaseline
from gvm_stream.allocator.adaptive.curriculum import curriculum_weights, preferences
from gvm_stream.allocator.adaptive.subsampling import Subsampling
from gvm_stream.allocator.adaptive.variance import PromptEvidence, predicted_variance
from gvm_stream.allocator.arrays import Floats, Ints
from gvm_stream.allocator.costs import Costs
from gvm_stream.allocator.policies.base import Capabilities, Policy, PromptStats, register
from gvm_stream.allocator.types import Scored

BETWEEN_PROMPTS = 0.4
"""Ratio of the gradient variance between prompts to V. It is an assumption, since norms alone do not determine it."""
MAX_WEIGHT = 10.0
"""Greatest importance weight. So even a solved prompt is sampled now and then, and a change is noticed."""
MAX_TRAINING_COST = 1000
SCALES = 64
"""Number of scales that are tried."""
MIN_MEAN_SIZE = 2.0
"""Least mean group size at the default scale. With single rollouts alone, nothing would tell how much prompts differ,
which the prior and the baseline rest on."""
MAX_BASELINE_ERROR = 0.45
"""Share by which the error of its baseline may raise a group's variance. Leave-one-out groups of four have a third."""
FIRST_ROUND, GROWTH, SMALL_GROUP = 1 / 3, 2, 4
"""A round launches this share of the rollouts that seem to be needed, or this multiple of those that have ended. A
small group is launched whole."""
SLACK = 1.5
"""`TargetRule.slack` without a given target. A further round holds up its batch for the time of a response, during
which a nearly empty engine is slow, whereas a size that is off by this factor costs its group 8 %."""


@register("adaptive")
class Adaptive(Policy, frozen=True, kw_only=True):
    """Selects prompts, and samples each until its share of a variance target is met. The estimated pass rate is the
    baseline, so a group may have one rollout.

    Without a given target, a batch has about `prompts_per_step` times the budget's rollouts, and the policy divides
    them among as many prompts as give the least variance for their tokens.
    """

    designs = ("sequential", "planned")

    curriculum: float = 2.0
    """Exponent with which a prompt's reward variance, relative to its length, sets its weight in the objective. It is
    at most 4. The run applies these weights only as far as it finds a gain from them, and hard prompts keep their
    share. With 0, the gradient is that of the mean reward, unless `objective` is given."""
    keep_size: bool = False
    """Keep the number of prompts and the mean group size as they are given."""
    training_cost: float | str = "auto"
    """Time of a trained token over that of a generated one, from 0 to 1000. The higher it is, the more rollouts with
    small gradients are left out of training; with 0, none is. `auto` takes the costs that a run measures, or the
    `Costs` of your loop. With a number, plans do not depend on the clock."""

    def __post_init__(self) -> None:
        if not 0 <= self.curriculum <= 4:
            raise ValueError(f"curriculum = {self.curriculum} must be from 0 to 4")
        if (cost := self.training_cost) != "auto" and (isinstance(cost, str) or not 0 <= cost <= MAX_TRAINING_COST):
            raise ValueError(f'training_cost = {cost!r:.60} must be "auto" or a number from 0 to {MAX_TRAINING_COST}')

    def capabilities(self) -> Capabilities:
        return replace(
            super().capabilities(),
            meets_target=True,
            draws_prompts=True,
            curriculum=self.curriculum > 0,
            sets_prompt_count=not self.keep_size,
            learned_estimates=True,
            uses_costs=self.training_cost == "auto",
        )

    def given_costs(self) -> Costs | None:
        """Return the costs that `training_cost` stands for; None with `auto`."""
        if isinstance(self.training_cost, str):
            return None
        return Costs(generated_token=1, trained_token=self.training_cost)

    def preferences(self, stats: PromptStats, strata: Ints) -> Floats:
        """Return the curriculum weights at full strength [B], whose mean is 1 in each stratum."""
        return preferences(stats, strata, self.curriculum)

    def between_prompts(self, stats: PromptStats) -> Floats:
        return BETWEEN_PROMPTS * stats.variance()


class Forecast(NamedTuple):
    """The expected batch at each of K rising scales. Arrays are [K]."""

    scales: Floats
    size: Floats
    """Mean number of rollouts in a group."""
    variance: Floats
    """Sampling variance, relative to one rollout per prompt with a perfect baseline."""
    inefficiency: Floats
    """(Sampling variance + variance between prompts) * tokens. The default scale minimises it."""

    def best_scale(self) -> float:
        inefficiency = np.where(self.size >= min(MIN_MEAN_SIZE, self.size[-1]), self.inefficiency, np.inf)
        return float(self.scales[inefficiency.argmin()])

    def scale_for_size(self, size: float) -> float:
        return float(np.interp(max(size, self.size[0]), np.maximum.accumulate(self.size.round(9)), self.scales))

    def scale_for_variance(self, variance: float) -> float:
        return float(np.interp(-variance, np.maximum.accumulate(-self.variance), self.scales))

    def at(self, scale: float) -> tuple[float, float]:
        """Return the size and the variance at any scale."""
        return float(np.interp(scale, self.scales, self.size)), float(np.interp(scale, self.scales, self.variance))


class Candidates(NamedTuple):
    """Estimates for the M prompts that a batch is drawn from. Arrays are [M]."""

    variance: Floats
    cost: Floats
    prompt_cost: Floats
    """Cost of a group before its first rollout, in generated tokens."""
    prior_strength: Floats
    """Weight a + b of the prior in the baseline, in rollouts."""
    prior_share: Floats
    """Share of the reward variance whose baseline has the prior. The rest has the leave-one-out baseline."""
    sensitivity: Floats
    """Effect of an error of the pass rate on the gradient's standard deviation, relative to that with equal norms."""
    preference: Floats
    strength: float
    min_rollouts: Ints
    max_rollouts: int
    max_weight: float = MAX_WEIGHT
    """Greatest importance weight; 1 if no prompt may be skipped."""

    @property
    def curriculum(self) -> Floats:
        return curriculum_weights(self.preference, self.strength)

    def needed(self, scale: Floats | float) -> Floats:
        return np.asarray(scale * np.sqrt(self.variance / self.cost))

    def keep_probs(self, scale: Floats | float) -> Floats:
        """Return the probability with which a prompt is not skipped."""
        return (self.needed(scale) / self.min_rollouts).clip(1 / self.max_weight, 1)

    def with_good_baselines(self) -> Candidates:
        """Return the candidates with smallest groups whose baselines are within `MAX_BASELINE_ERROR`."""
        sizes = np.arange(1, ceil(1 / MAX_BASELINE_ERROR) + 1, dtype=np.float64)
        too_small = self._baseline_error(sizes[:, None]) > MAX_BASELINE_ERROR
        return self._replace(min_rollouts=(1 + too_small.sum(0)).clip(self.min_rollouts, self.max_rollouts))

    def forecast(self, smallest: float = 1 / MAX_WEIGHT) -> Forecast:
        """Return the batches at scales that give the median prompt an n from `smallest` to beyond `max_rollouts`."""
        scales = np.geomspace(smallest, 2 * self.max_rollouts, SCALES)[:, None] / np.median(self.needed(1.0))
        keep_probs, size = self.keep_probs(scales), self.needed(scales).clip(self.min_rollouts, self.max_rollouts)
        whole, rest = np.floor(size), size % 1  # sizes are rounded at random
        noise = (1 - rest) * self._group_variance(whole) + rest * self._group_variance(whole + 1)
        drawn, weighted = self.curriculum * keep_probs, self.curriculum * self.variance / keep_probs
        sampling, between = (weighted * noise).sum(1), BETWEEN_PROMPTS * weighted.sum(1)
        tokens = (drawn * (self.prompt_cost + size * self.cost)).sum(1)
        mean_size = (drawn * size).sum(1) / drawn.sum(1)
        return Forecast(scales[:, 0], mean_size, sampling / weighted.sum(1), (sampling + between) * tokens)

    def _group_variance(self, n: Floats) -> Floats:
        """Return the variance of n rollouts over V."""
        return (1 + self._baseline_error(n)) / n

    def _baseline_error(self, n: Floats) -> Floats:
        """Return the variance that the baseline's error adds in a group of n, relative to a perfect baseline."""
        with_prior = self.sensitivity**2 / (self.prior_strength + n - 1)
        return np.asarray(self.prior_share * with_prior + (1 - self.prior_share) / np.maximum(n - 1, 1))


class TargetProgress(NamedTuple):
    round_end: int
    """Number of scored rollouts at the end of the current round. The group is complete if it has so many."""
    weights: list[float]
    predictors: list[tuple[float, ...]]
    """Predictors of the variance before each rollout."""
    variance_ratio: float
    """Predicted variance over the prompt's share of the target. It is above 1 only if `max_rollouts` were too few."""


class TargetRule(msgspec.Struct, frozen=True):
    """The stopping rule of one group. Its share of the target is V / n."""

    evidence: PromptEvidence
    slopes: tuple[float, ...]
    scale: float
    min_rollouts: int
    max_rollouts: int
    rounds: bool
    """False to launch all rollouts at once, by the evidence of earlier groups."""
    offset: float = 0.5
    """Term that is added to n before it is rounded up. A random one from -1 to 0 keeps the mean of n."""
    baseline: PriorBaseline | None = None
    """None for the leave-one-out baseline."""
    subsampling: Subsampling | None = None
    """None to train on all rollouts that have a gradient."""
    slack: float = 0.0
    """Factor by which the need must exceed the launched rollouts for a further round. With one, all rollouts that seem
    to be needed are launched at once."""

    def read(self, scored: Sequence[Scored]) -> TargetProgress:
        """Return the state of a group after these rollouts, which are in launch order. Those beyond the rule's stop get
        no weight."""
        evidence, weights, predictors = copy(self.evidence), list[float](), []
        weight_left, round_end, variance, share, last_reward = 1.0, 0, 0.0, 0.0, dict[bool, float]()
        first_round = max(self.min_rollouts, SMALL_GROUP if self.baseline else 0, self.max_rollouts * bool(self.slack))
        for ended, outcome in enumerate([*scored, None]):
            per_rollout = predicted_variance(self.slopes, known := evidence.predictors())
            needed = max(self.offset + self.scale * sqrt(per_rollout / evidence.cost), 1.0)
            if 0 < (launched := (round_end - ended) / max(weight_left, 1e-9)) < needed < self.slack * launched:
                needed = launched
            rollouts_left = ceil(weight_left * max(needed, self.min_rollouts) - 1e-9)
            rollouts_left = min(max(rollouts_left, round_end - ended), self.max_rollouts - ended)
            if round_end == ended:
                size = max(GROWTH * ended, ceil(FIRST_ROUND * rollouts_left), first_round)
                round_end += min(rollouts_left, size) if self.rounds else rollouts_left
            if outcome is None or not rollouts_left:
                break
            weights.append(weight := weight_left / rollouts_left)
            predictors.append(known)
            weight_left -= weight
            variance += weight**2 * per_rollout
            share += weight * per_rollout / needed
            if self.rounds:
                evidence.add(outcome, last_reward.get(outcome.accepted))
                last_reward[outcome.accepted] = outcome.reward
        return TargetProgress(round_end, weights, predictors, round(variance / share, 6) if share else 0.0)
