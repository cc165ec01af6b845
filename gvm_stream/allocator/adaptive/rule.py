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
from gvm_stream.allocator.adaptive.sources import SourceFacts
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
TINY = 1e-9
"""Weight that counts as a rounding error."""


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

    def preferences(self, stats: PromptStats, strata: Ints, labels: Sequence[SourceFacts] = ()) -> Floats:
        """Return the curriculum weights at full strength [B], whose mean is 1 in each stratum."""
        return preferences(stats, strata, self.curriculum, labels)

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
        large_enough = self.size >= min(MIN_MEAN_SIZE, self.size[-1])
        best = np.where(large_enough, self.inefficiency, np.inf).argmin()
        return float(self.scales[best])

    def scale_for_size(self, size: float) -> float:
        rising_sizes = np.maximum.accumulate(self.size.round(9))  # `interp` needs them sorted
        return float(np.interp(max(size, self.size[0]), rising_sizes, self.scales))

    def scale_for_variance(self, variance: float) -> float:
        falling_variances = np.minimum.accumulate(self.variance)
        return float(np.interp(-variance, -falling_variances, self.scales))

    def size_at(self, scale: float) -> float:
        return float(np.interp(scale, self.scales, self.size))

    def variance_at(self, scale: float) -> float:
        return float(np.interp(scale, self.scales, self.variance))


class Candidates(NamedTuple):
    """Estimates for the M prompts that a batch is drawn from. Arrays are [M]."""

    variance: Floats
    """V, times the square of the prompt's weight in the objective."""
    cost: Floats
    """Expected tokens c of a rollout."""
    prompt_cost: Floats
    """Cost of a group before its first rollout, in generated tokens."""
    prior_strength: Floats
    """Weight a + b of the prior in the baseline, in rollouts."""
    prior_share: Floats
    """Share of the reward variance whose baseline has the prior. The rest has the leave-one-out baseline."""
    sensitivity: Floats
    """Effect of an error of the pass rate, from `baseline.sensitivity`."""
    preference: Floats
    strength: float
    """The curriculum's weights at full strength, and its strength from 0 to 1."""
    min_rollouts: Ints
    max_rollouts: int
    max_weight: float = MAX_WEIGHT
    """Greatest importance weight; 1 if no prompt may be skipped."""

    @property
    def curriculum(self) -> Floats:
        return curriculum_weights(self.preference, self.strength)

    def needed(self, scale: Floats | float) -> Floats:
        """Return the rollouts n that each prompt needs, without bounds."""
        return np.asarray(scale * np.sqrt(self.variance / self.cost))

    def keep_probs(self, scale: Floats | float) -> Floats:
        """Return the probability with which a prompt is not skipped."""
        return (self.needed(scale) / self.min_rollouts).clip(1 / self.max_weight, 1)

    def odds(self, scale: Floats | float) -> Floats:
        """Return the numbers in proportion to which prompts are drawn."""
        return self.curriculum * self.keep_probs(scale)

    def with_good_baselines(self) -> Candidates:
        """Return the candidates with smallest groups whose baselines are within `MAX_BASELINE_ERROR`."""
        sizes = np.arange(1, ceil(1 / MAX_BASELINE_ERROR) + 1, dtype=np.float64)
        too_small = self._baseline_error(sizes[:, None]) > MAX_BASELINE_ERROR
        smallest = 1 + too_small.sum(axis=0)
        return self._replace(min_rollouts=smallest.clip(self.min_rollouts, self.max_rollouts))

    def forecast(self, smallest: float = 1 / MAX_WEIGHT) -> Forecast:
        """Return the batches at scales that give the median prompt an n from `smallest` to beyond `max_rollouts`."""
        median_sizes = np.geomspace(smallest, 2 * self.max_rollouts, SCALES)
        scales = median_sizes[:, None] / np.median(self.needed(1.0))

        # These arrays have a row for each scale, and a column for each candidate.
        size = self.needed(scales).clip(self.min_rollouts, self.max_rollouts)
        whole, fraction = np.floor(size), size % 1  # sizes are rounded at random
        group_variance = (1 - fraction) * self._group_variance(whole) + fraction * self._group_variance(whole + 1)
        weighted_variance = self.curriculum * self.variance / self.keep_probs(scales)
        odds = self.odds(scales)

        single_rollouts = weighted_variance.sum(axis=1)
        sampling_variance = (weighted_variance * group_variance).sum(axis=1)
        tokens = (odds * (self.prompt_cost + size * self.cost)).sum(axis=1)
        return Forecast(
            scales=scales[:, 0],
            size=(odds * size).sum(axis=1) / odds.sum(axis=1),
            variance=sampling_variance / single_rollouts,
            inefficiency=(sampling_variance + BETWEEN_PROMPTS * single_rollouts) * tokens,
        )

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
    """Weight w of each scored rollout. Those of a complete group add up to 1."""
    predictors: list[tuple[float, ...]]
    """Predictors of the variance before each rollout."""
    variance_ratio: float
    """Predicted variance over the prompt's share of the target. It is above 1 only if `max_rollouts` were too few."""

    @property
    def lacking(self) -> int:
        """Number of scored rollouts that the current round still lacks; 0 if the group is complete."""
        return self.round_end - len(self.weights)


class TargetRule(msgspec.Struct, frozen=True):
    """The stopping rule of one group. Its share of the target is V / n."""

    evidence: PromptEvidence
    slopes: tuple[float, ...]
    """Slopes of the model that predicts V from the evidence."""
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

    def first_round(self) -> int:
        """Return the number of rollouts that the group begins with."""
        return self.read(()).round_end

    def read(self, scored: Sequence[Scored]) -> TargetProgress:
        """Return the state of a group after these rollouts, which are in launch order. Those beyond the rule's stop get
        no weight."""
        evidence = copy(self.evidence)
        last_reward_by_success: dict[bool, float] = {}
        weights: list[float] = []
        predictors: list[tuple[float, ...]] = []
        weight_left = 1.0
        round_end = 0
        variance = allowed_variance = 0.0

        # The last turn has no outcome. It only decides whether a further round follows.
        for ended, outcome in enumerate([*scored, None]):
            # Plan the rest of the group, by what was known before this rollout.
            known = evidence.predictors()
            rollout_variance = predicted_variance(self.slopes, known)
            running = round_end - ended
            needed = self._needed(rollout_variance, cost=evidence.cost, running=running, weight_left=weight_left)
            rollouts_left = ceil(weight_left * max(needed, self.min_rollouts) - TINY)
            rollouts_left = max(rollouts_left, running)  # every rollout that was launched gets a weight
            rollouts_left = min(rollouts_left, self.max_rollouts - ended)
            if not running:
                round_end += self._round_size(ended=ended, rollouts_left=rollouts_left)
            if outcome is None or not rollouts_left:
                break

            # Give the rollout an equal part of the weight that is left.
            weight = weight_left / rollouts_left
            weight_left -= weight
            weights.append(weight)
            predictors.append(known)
            variance += weight**2 * rollout_variance
            allowed_variance += weight * rollout_variance / needed

            # Only now look at its outcome, so that its own weight cannot depend on it.
            if self.rounds:
                evidence.add(outcome, last_of_class=last_reward_by_success.get(outcome.accepted))
                last_reward_by_success[outcome.accepted] = outcome.reward

        variance_ratio = round(variance / allowed_variance, 6) if allowed_variance else 0.0
        return TargetProgress(
            round_end=round_end, weights=weights, predictors=predictors, variance_ratio=variance_ratio
        )

    def _needed(self, rollout_variance: float, *, cost: float, running: int, weight_left: float) -> float:
        """Return the size n of a whole group that meets its share of the target. Within the slack, the rollouts that
        are running count as enough."""
        needed = max(self.offset + self.scale * sqrt(rollout_variance / cost), 1.0)
        size_if_no_more = running / max(weight_left, TINY)
        if 0 < size_if_no_more < needed < self.slack * size_if_no_more:
            return size_if_no_more
        return needed

    def _round_size(self, *, ended: int, rollouts_left: int) -> int:
        """Return how many of the rollouts that still seem to be needed are launched now."""
        if self.slack or not self.rounds:
            return rollouts_left
        smallest = max(self.min_rollouts, SMALL_GROUP) if self.baseline else self.min_rollouts
        size = max(ceil(FIRST_ROUND * rollouts_left), GROWTH * ended, smallest)
        return min(size, rollouts_left)
