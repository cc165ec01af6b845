"""The adaptive rule and the scale of rewards up to journal revision 4, which 0c76aed3 wrote.

They serve only to replay such journals, whose entries fit no other plans. `journal.py` switches to them and back.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from itertools import chain
from operator import itemgetter
from statistics import median
from typing import NamedTuple

import numpy as np

from gvm_stream.allocator.adaptive.baseline import PriorBaseline
from gvm_stream.allocator.adaptive.curriculum import curriculum_weights
from gvm_stream.allocator.adaptive.feedback import CurriculumState
from gvm_stream.allocator.adaptive.rule import Candidates, Forecast, TargetRule
from gvm_stream.allocator.arrays import Floats, Ints
from gvm_stream.allocator.open_group import OpenBatch, OpenGroup, PlannedGroup
from gvm_stream.allocator.planner import PRIOR_SAMPLE, GroupCoefficients
from gvm_stream.allocator.policies.base import PromptStats
from gvm_stream.allocator.prompts import Prompts
from gvm_stream.allocator.selection.draw import SELECTION_STREAM
from gvm_stream.allocator.statistics.reward_scale import MIN_ALIKE, MIN_MIXED, TOLERANCE, WINDOW, RecentRewards
from gvm_stream.allocator.statistics.sampling_variance import GroupVariance, SampledGroup
from gvm_stream.allocator.types import ClosedGroup, Member
from gvm_stream.broker.migrate.second_rule import SecondAdaptivePlanner
from gvm_stream.common.reward_signal import SAME_REWARD, GroupRewards, RewardScale

STANDARD_ERRORS = 2.0
"""Half the width of the measured gain's confidence interval."""
MAX_REWARD_VARIANCE = 1.0
"""Greatest variance that a group counts with, so that no outlier decides the gain. A success and a failure have 0.5."""
GAIN_MEMORY = 2048
"""Number of groups after which the weight of one in the gain has decayed to 1/e."""


class DrawnGroup(NamedTuple):
    members: Sequence[Member]
    """Rollouts of the first round, whose number did not depend on their outcomes."""
    prior: tuple[float, float]
    sampling_prob: float
    preference: float

    def reward_variance(self, unit: float) -> float:
        """Return the sample variance of the rewards in this unit. For one rollout, it is estimated from the squared
        error of the predicted pass rate, without the part that the prior's uncertainty explains."""
        if (n := len(self.members)) == 1:
            a, b = self.prior
            return (self.members[0].accepted - a / (a + b)) ** 2 * (a + b) / (a + b + 1)
        rewards = [member.reward - self.members[0].reward for member in self.members]
        return max(sum([reward * reward for reward in rewards]) - sum(rewards) ** 2 / n, 0) / (n - 1) / unit


class CurriculumGain(CurriculumState):
    """Reward variance per token under the full curriculum, relative to uniform draws. Groups count by the inverse of
    their sampling probabilities, so the estimate holds at whatever strength they were drawn."""

    def expect(self, stats: PromptStats, preferences: Floats) -> None:
        variance, tokens = stats.reward_variance(), stats.cost
        self.expected = float(np.average(preferences, weights=variance) / np.average(preferences, weights=tokens))

    def observe(self, groups: Sequence[DrawnGroup], reward_unit: float) -> None:
        if not groups:
            return
        weight, preference = np.array([(1 / group.sampling_prob, group.preference) for group in groups]).T
        variance = weight * [min(group.reward_variance(reward_unit), MAX_REWARD_VARIANCE) for group in groups]
        tokens = weight * [max(group.members[0].tokens, 1) for group in groups]
        of_gain = variance.sum(), preference @ variance, tokens.sum(), preference @ tokens
        of_error = weight.sum(), weight @ (preference - 1) ** 2, variance @ variance
        decay = math.exp(-len(groups) / GAIN_MEMORY)
        self.sums = (np.multiply([decay] * 6 + [decay**2], self.sums) + np.array([*of_gain, *of_error])).tolist()

    def estimate(self) -> tuple[float, float]:
        """Return the gain, and the standard error that it would have if the preferences were arbitrary."""
        variance, preferred_variance, tokens, preferred_tokens, groups, preference_squares, variance_squares = self.sums
        if not variance_squares:
            return 1.0, math.inf
        gain = preferred_variance / variance * tokens / preferred_tokens
        return gain, math.sqrt(preference_squares / groups * variance_squares) / variance

    @property
    def strength(self) -> float:
        """Strength of the curriculum, from the expected gain as far as the measurement allows it."""
        measured, error = self.estimate()
        gain = min(max(self.expected, measured - STANDARD_ERRORS * error), measured + STANDARD_ERRORS * error)
        return round(float(np.interp(gain, (1, 1.5), (0, 1))), 2)


class FirstRecentRewards(RecentRewards):
    def after(self, groups: Sequence[GroupRewards]) -> RecentRewards:
        pairs = chain.from_iterable(zip(group.successes, group.rewards, strict=True) for group in groups)
        gaps = [*self.gaps, *(group.gap for group in groups)][-max(WINDOW, len(groups)) :]
        return FirstRecentRewards(gaps, [*dict.fromkeys(chain(self.levels, pairs))][:3])

    def scale(self, batch: Sequence[GroupRewards], min_mixed: int = MIN_MIXED) -> RewardScale:
        gaps, binary = [gap for gap in self.gaps if gap is not None], len(self.levels) <= 2
        if binary and len(by_outcome := dict(self.levels)) == 2:
            gap = max(by_outcome[True] - by_outcome[False], 0.0)
        else:
            gap = max(median(gaps), 0.0) if len(gaps) >= min_mixed else 0.0
        alike = len({success for group in batch for success in group.successes}) == 1
        return RewardScale(0.0 if alike and (binary or len(batch) >= MIN_ALIKE) else gap, TOLERANCE * gap, binary)


class FirstForecast(Forecast):
    def best_scale(self) -> float:
        median_size = np.geomspace(0.25, self.scales[-1] / self.scales[0] / 4, len(self.scales))
        inefficiency = np.where(median_size >= 1.5, self.inefficiency, np.inf)
        return float(self.scales[np.argmax(inefficiency <= 1.02 * inefficiency.min())])


class FirstCandidates(Candidates):
    def _baseline_error(self, n: Floats) -> Floats:
        return self.sensitivity**2 / (self.prior_strength + n - 1)


class FirstAdaptivePlanner(SecondAdaptivePlanner):
    def plan_batch(
        self,
        prompts: Prompts,
        step: int,
        version: int,
        busy: Callable[[int], bool],
        exclude: frozenset[int] = frozenset(),
    ) -> list[PlannedGroup]:
        if not any(self._gain.sums):
            self.expect_gain(prompts, version)
        wanted = self.draw.candidates_for(self.feedback.prompts or self.settings.prompts_per_step)
        if not len(positions := np.array(prompts.next(wanted, version, busy, exclude), int)):
            return []
        stats = self.prompt_stats(positions, version, self.rng(step, SELECTION_STREAM, len(exclude)), step)
        (strata, shares), evidence = prompts.strata.of(positions), self.feedback.evidence(stats, self.estimates)
        rewards, slopes = self.recent_rewards.scale(()), self.feedback.model.slopes
        failure = next((reward for _, reward in sorted(self.recent_rewards.levels, key=itemgetter(0))), 0.0)
        pass_or_fail, k = rewards.binary and rewards.gap > 0, stats.grad_sq_norm_success / stats.grad_sq_norm_failure
        fewest = min(max(stats.min_rollouts, 1 if pass_or_fail and not self._whole_groups else 2), stats.max_rollouts)
        candidates = FirstCandidates(
            variance=stats.weight**2 * self.feedback.model.predict(evidence),
            cost=stats.cost,
            prompt_cost=stats.group_cost,
            prior_strength=np.array([one.a + one.b for one in evidence]) * (pass_or_fail or fewest == 1),
            prior_share=np.ones(len(k)),
            sensitivity=np.where((k < 1 - 0.15) & pass_or_fail, k, 1.0),
            preference=self._preferences(stats, strata),
            strength=self._strength,
            min_rollouts=np.full(len(k), fewest),
            max_rollouts=stats.max_rollouts,
        )
        scale, count = self._scale_and_count(FirstForecast(*candidates.forecast(smallest=0.25)), stats)
        keep_probs, curriculum = candidates.keep_probs(scale), candidates.curriculum
        odds, control_share = curriculum * keep_probs, self.control_share * (stats.max_rollouts > 1)
        drawn = self.draw_by_odds(stats, odds, count=count, control_share=control_share, strata=strata, shares=shares)
        rounds, between_prompts = self.capabilities.design == "sequential", self.policy.between_prompts(stats)
        groups = []
        for place, i in enumerate(drawn.indices.tolist()):
            sampling_prob = float(drawn.sampling_probs[place])
            known, weight, offset = evidence[i], float(stats.weight[i]), -stats.rng.random()
            importance = 1.0 if place < drawn.controls else float(curriculum[i]) / sampling_prob
            control = place < drawn.controls or stats.rng.random() < control_share * self.capabilities.curriculum
            rule, rollouts = None, math.ceil(max(self.control_rollouts, 2) + offset)
            if not control:
                own_scale = scale * weight / float(keep_probs[i])
                prior = PriorBaseline(known.a, known.b, failure, rewards.gap, float(candidates.sensitivity[i]))
                rule = TargetRule(known, slopes, own_scale, fewest, stats.max_rollouts, rounds, offset, prior)
                rollouts = rule.first_round()
            required = int(positions[i]), rollouts, weight * importance, (known.a, known.b), bool(control), None
            between = importance**2 * float(between_prompts[i])
            groups.append(PlannedGroup(*required, between, sampling_prob, rule, float(candidates.preference[i])))
        return groups

    def coefficients(self, group: OpenGroup, outcomes: GroupRewards) -> GroupCoefficients:
        found = super().coefficients(group, outcomes)
        if not (found.weights and group.target_rule and group.target_rule.baseline):
            return found
        return found._replace(coefficients=_coefficients(group.target_rule.baseline, outcomes, found.weights).tolist())

    def observe(
        self, batch: OpenBatch, groups: Sequence[tuple[OpenGroup, ClosedGroup]], variances: Mapping[int, GroupVariance]
    ) -> None:
        super().observe(batch, groups, variances)
        drawn = [
            DrawnGroup(closed.members[: group.first], group.prior, group.sampling_prob, group.preference)
            for group, closed in groups
            if self.policy.curriculum and group.target_rule and closed.members and not group.assisted
        ]
        self._gain.observe(drawn, self.estimates.rewards.unit or 1)

    @staticmethod
    def repeated_signal(group: SampledGroup, norms: Floats, tokens: Floats) -> float:
        return float(group.gap**2 * group.repeats(norms, tokens) @ norms) / len(norms)

    def expect_gain(self, prompts: Prompts, version: int) -> None:
        if self.policy.curriculum and (size := len(prompts.ids)):
            stats = self.prompt_stats(self.rng(0, 6).choice(size, min(size, PRIOR_SAMPLE), replace=False), version)
            self._gain.expect(stats, preferences := self._preferences(stats, prompts.strata.of(stats.prompts)[0]))
            weights = curriculum_weights(preferences, self._strength)
            self.draw.expect(weights / weights.max())

    def _preferences(self, stats: PromptStats, strata: Ints) -> Floats:
        def relative(values: Floats) -> Floats:
            return np.asarray(values * np.bincount(strata)[strata] / np.bincount(strata, values)[strata])

        signal = stats.reward_variance() / np.log1p(stats.cost + stats.group_cost / 2)
        return relative(relative(signal**self.policy.curriculum).clip(1 / 4, 4))

    @property
    def _strength(self) -> float:
        return self._gain.strength

    @property
    def _gain(self) -> CurriculumGain:
        if not isinstance(state := self.feedback.curriculum, CurriculumGain):
            state = self.feedback.curriculum = CurriculumGain(state.sums, state.expected)
        return state


def _coefficients(prior: PriorBaseline, outcomes: GroupRewards, weights: Sequence[float]) -> Floats:
    rewards, least, k = outcomes.rewards, 0.15 * (prior.a + prior.b + 1 / weights[0] - 1), prior.norm_ratio
    a, b = prior.a * (k * prior.a >= least), prior.b * (prior.b >= least or k < 1)
    if len(rewards) == 1:
        return np.array([rewards[0] - prior.failure - prior.gap * k * (a / (a + b))])
    r, s, w = np.array([*outcomes, weights], float)
    differ = max(rewards) - min(rewards) > SAME_REWARD * max(map(abs, rewards))
    values = np.array([(r - r[0]) * differ, s - s[0], np.ones(len(w))])
    later = (w * values)[:, ::-1].cumsum(1)[:, ::-1] - w * values
    *sums, others = values.cumsum(1) - values + later / w
    of_reward, of_success = values[:2] - sums / others
    with_prior = k * (a * (s - 1) + b * s + others * of_success) / (a + b + others) + (1 - k) * s
    return np.asarray(w * (of_reward + prior.gap * (with_prior - of_success)))
