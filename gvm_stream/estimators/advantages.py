"""Advantage estimators, which turn the rewards of a batch into advantages. Groups may have any size.

An advantage of your own subclasses `Advantage` and is named in the configuration by its import path, `module:Class`:

    class Half(Advantage, frozen=True, kw_only=True):
        share: float = 0.5                                          # a hyper-parameter

        def of_group(self, group: Group) -> Floats:
            return group.rewards - self.share * group.rewards.mean()

RAFT++ (arXiv 2504.11343) is `raft` with the loss `ppo_clip`; Reinforce-Ada (arXiv 2510.04996) is a policy of the
allocator, used with `allocated`. Advantages that need further answers to the prompt are in `with_answers.py`.
docs/losses.md says when to use which.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Annotated, ClassVar, Literal

import numpy as np
from msgspec import Meta

from gvm_stream.allocator.arrays import Floats
from gvm_stream.common.reward_signal import RewardScale
from gvm_stream.estimators.base import ADVANTAGES as ADVANTAGES
from gvm_stream.estimators.base import Advantage as Advantage
from gvm_stream.estimators.base import ExtraAnswers as ExtraAnswers
from gvm_stream.estimators.base import Group as Group
from gvm_stream.estimators.base import Measured as Measured
from gvm_stream.estimators.base import in_unit_range, same, scales_of
from gvm_stream.estimators.migrate import former_scale

MIN_GRAD_SQ_NORM = 1e-200
"""Lower bound on squared gradient norms. That of a response with probability 1 is 0, up to rounding."""


@ADVANTAGES.register("allocated")
class Allocated(Advantage, frozen=True, kw_only=True):
    """Group size x c_j, where c_j is the allocator's coefficient of the rollout. This is the estimator that the
    allocator planned for, and is unbiased under its design. It is `rloo` for a planned group, the path-count estimator
    for a sequential one, and size/s on each of s accepted rollouts for `allocation.coefficient = "raft"`."""

    failed: Annotated[float, Meta(ge=0)] = 1.0
    """Factor on negative advantages. With 0, the learner spends no time on such rollouts. For rewards of 0 and 1 and
    `rloo`, the gradient of a prompt's acceptance rate p is scaled by 1 - p + `failed` p."""
    graded: bool = False
    """Keep the optimum of graded rewards, as in `posterior`, and skip groups without signal. This is for `rloo`."""

    def of_group(self, group: Group) -> Floats:
        advantages = group.size * group.coefficients
        if self.graded and not (scale := group.scale or RewardScale()).binary:
            whole = len(advantages) == group.size  # the coefficients also depend on stale rollouts
            return advantages * (not whole or scale.has_signal(group.outcomes, group.prior))
        return np.where(advantages < 0, self.failed * advantages, advantages)


@ADVANTAGES.register("raft")
class Raft(Advantage, frozen=True):
    """1 for an accepted rollout, otherwise -`failed`, which is 0 as published. Source: RAFT, arXiv 2304.06767.

    A small weight on failed rollouts keeps the entropy up. Failed rollouts are then trained on, too.

    There is no baseline, so a group in which everything was accepted keeps its advantages of 1. Leaving such groups out
    would scale the gradient of a prompt by 1 - p^(n-1), so its weight in the objective would depend on its difficulty.
    """

    failed: Annotated[float, Meta(ge=0)] = 0.0

    def of_group(self, group: Group) -> Floats:
        return np.where(group.accepted, 1.0, -self.failed)


@ADVANTAGES.register("grpo")
class Grpo(Advantage, frozen=True, kw_only=True):
    """(r - mean) / (std + epsilon) with Bessel's correction. Source: GRPO, arXiv 2402.03300."""

    compares: ClassVar[bool] = True

    mixed_only: bool = False
    """If true, a group without both a success and a failure has no advantage (DAPO, arXiv 2503.14476, equation 11)."""
    epsilon: Annotated[float, Meta(ge=0)] = 1e-6

    def of_group(self, group: Group) -> Floats:
        r = group.rewards
        if self.mixed_only and len(np.unique(group.accepted)) == 1:
            return np.zeros_like(r)
        return np.asarray((r - r.mean()) / (r.std(ddof=1) + self.epsilon))


@ADVANTAGES.register("dr_grpo")
class DrGrpo(Advantage, frozen=True):
    """r - mean, which shrinks the gradient by 1 - 1/n. Source: Dr. GRPO, arXiv 2503.20783."""

    compares: ClassVar[bool] = True

    def of_group(self, group: Group) -> Floats:
        return np.asarray(group.rewards - group.rewards.mean())


@ADVANTAGES.register("rloo")
class Rloo(Advantage, frozen=True):
    """r - mean of the others = n/(n-1) (r - mean), unbiased if n was fixed beforehand. Source: arXiv 2402.14740."""

    compares: ClassVar[bool] = True

    def of_group(self, group: Group) -> Floats:
        n = len(group.rewards)
        return np.asarray((group.rewards - group.rewards.mean()) * (n / (n - 1)))


@ADVANTAGES.register("opo")
class Opo(Advantage, frozen=True):
    """r - mean of the others weighted by their lengths. This baseline has the least variance if ||grad log pi||^2 grows
    in proportion to length. Source: OPO, arXiv 2505.23585, in the leave-one-out form, which is unbiased (the paper's
    baseline includes the rollout itself)."""

    compares: ClassVar[bool] = True

    def of_group(self, group: Group) -> Floats:
        r, tokens = group.rewards, group.lengths
        return np.asarray(r - ((tokens * r).sum() - tokens * r) / (tokens.sum() - tokens))


@ADVANTAGES.register("opob")
class Opob(Rloo, frozen=True):
    """r - mean of the others weighted by w^2 ||grad log pi||^2, where w = min(product of the ratios over the response,
    cap). This baseline has the least variance for the loss `pg` with `weights = "sequence"` and the same cap. Gradients
    are those in the lm_head. Source: VCPO, arXiv 2602.17616, in the leave-one-out form, which is unbiased except for
    the truncation (the paper's baseline includes the rollout itself). With equal weights it is the same as `rloo`; on
    policy, with squared norms in proportion to length, it is the same as `opo`."""

    measured: ClassVar[Literal["", "response", "token"]] = "response"

    cap: Annotated[float, Meta(gt=0)] = 2.0

    def of_measured(self, group: Group, measured: Measured) -> list[Floats]:
        log_weights = np.minimum([ratios.sum() for ratios in measured.log_ratios], math.log(self.cap))
        # Logarithms are used because ratios of long responses underflow. Without any squared norm, all rollouts count
        # the same.
        log_weights = 2 * log_weights + np.log(np.maximum(np.concatenate(measured.grad_sq_norms), MIN_GRAD_SQ_NORM))
        others = np.where(np.eye(len(log_weights), dtype=bool), -np.inf, log_weights)
        others = np.exp(others - others.max(1, keepdims=True))
        return list((group.rewards - others @ group.rewards / others.sum(1))[:, None])


@ADVANTAGES.register("otb")
class Otb(Rloo, frozen=True):
    """For token t: r - mean over the others that have a token t, weighted by their squared gradient norm so far,
    the sum over s <= t of w_s^2 ||e(y_s) - pi_s||^2, where w = min(ratio of the token, cap) is the weight in
    the loss. After the last token of the others, their last baseline is used. Source: the optimal token baseline, arXiv
    2602.07078, in the leave-one-out form, which is unbiased (the paper's baseline includes the rollout itself)."""

    measured: ClassVar[Literal["", "response", "token"]] = "token"

    cap: Annotated[float, Meta(gt=0)] = 2.0

    def of_measured(self, group: Group, measured: Measured) -> list[Floats]:
        lengths = group.lengths.astype(int)
        so_far = np.zeros((len(lengths), lengths.max()))
        for row, ratios, grad_sq_norms in zip(so_far, measured.log_ratios, measured.grad_sq_norms, strict=True):
            weights = np.exp(2 * np.minimum(ratios, math.log(self.cap)))
            row[: len(ratios)] = np.maximum((weights * grad_sq_norms).cumsum(), MIN_GRAD_SQ_NORM)
        others = 1 - np.eye(len(lengths))
        total = others @ so_far
        baselines = others @ (so_far * group.rewards[:, None]) / np.where(total > 0, total, 1.0)
        ends = (total > 0).sum(1)
        return [
            reward - baseline[np.arange(length).clip(max=end - 1)]
            for reward, baseline, length, end in zip(group.rewards, baselines, lengths, ends, strict=True)
        ]


@ADVANTAGES.register("shrunken")
class Shrunken(Advantage, frozen=True):
    """r_j - (a + S - r_j) / (a + b + n - 1), where S is the sum of the rewards and (a, b) the Beta prior from earlier
    groups.

    The baseline is the posterior mean given all rollouts except j. So the advantage is unbiased whatever the prior, and
    gives a signal even if n = 1 or all rewards are equal. The rewards of a batch are scaled to the range from 0 to 1.
    Source: empirical Bayes (Efron and Morris 1975); the strength a + b of the prior is the ratio of the variances
    within and between prompts.
    """

    single: ClassVar[bool] = True

    def of_group(self, group: Group) -> Floats:
        r, (a, b) = group.rewards, group.prior
        return np.asarray(r - (a + r.sum() - r) / (a + b + len(r) - 1))

    def of_batch(self, groups: Sequence[Group]) -> list[Floats]:
        return super().of_batch(in_unit_range(groups))


@ADVANTAGES.register("posterior")
class PosteriorBaseline(Advantage, frozen=True, kw_only=True):
    """r_j minus the allocator's posterior mean of the pass rate without rollout j, as in `shrunken`, for rewards of 0
    and 1. A group of equal outcomes thus has a signal if they were not expected.

    Other rewards are split in two. The typical gap between a success and a failure in recent groups has that baseline,
    and the rest the mean of the group's other rollouts. So graded rewards without a gap get `rloo`, as does a batch
    with only successes or only failures.
    """

    failed: Annotated[float, Meta(ge=0)] = 1.0
    """Factor on negative advantages. It scales the gradient of a pass rate p by about 1 - p + `failed` p. With more
    than two values of the reward, a factor below 1 favours answers whose reward varies, unless `graded` is set."""
    threshold: Annotated[float, Meta(ge=0, le=1)] = 0.0
    """A group of equal rewards is not trained on if its advantages are below this share of the gap. Rewards within a
    hundredth of the gap count as equal. That saves the learner's time; 0 trains on all groups."""
    graded: bool = False
    """Keep the optimum of graded rewards. While recent rewards have more than two values, `failed` is 1, and a
    baseline within `threshold` of the mean of the other rollouts is that mean, so that skipping adds no bias."""
    replay: Annotated[float, Meta(ge=0, le=4)] = 0.0
    """Number of stored successes that a batch is also trained on, over its number of rollouts. Unlikely responses to
    hard prompts are preferred. This ends once recent rewards have more than two values."""

    def of_batch(self, groups: Sequence[Group]) -> list[Floats]:
        if self.graded or all(group.scale for group in groups):
            return [*map(self._of_scaled, groups, scales_of(groups))]
        scale = former_scale(groups)
        return [self._of_scaled(group, scale) for group in groups]

    def _of_scaled(self, group: Group, scale: RewardScale) -> Floats:
        s, n, (a, b) = group.accepted.astype(float), len(group.rewards), group.prior
        if self.threshold and not scale.has_signal(group.outcomes, group.prior, self.threshold):
            return np.zeros(n)
        baseline, exact = (a + s.sum() - s) / (a + b + n - 1), self.graded and not scale.binary
        if exact and n > 1:
            of_others = (s.sum() - s) / (n - 1)
            baseline = np.where(np.abs(baseline - of_others) < self.threshold, of_others, baseline)
        advantages: Floats = scale.gap * (s - baseline)
        if not same(rest := group.rewards - scale.gap * s):
            advantages += Rloo().of_group(replace(group, rewards=rest))
        return advantages if exact else np.where(advantages < 0, self.failed * advantages, advantages)


@ADVANTAGES.register("order_stat")
class OrderStat(Advantage, frozen=True):
    """For the objective E[mean of the `top` best of `size` rollouts]: n (U - U without j), where U is the mean of that
    over all subsets of the group. `size` = 1 is `rloo`; `top` = 1 is max@k, and pass@k with rewards of 0 and 1.

    The advantage is unbiased if n was fixed beforehand. For a group of no more than `size` rollouts, size n - 1 is
    used. Source: OrderGrad, arXiv 2606.06096, whose include-one minus leave-one-out is n/size (U - U without j).
    """

    compares: ClassVar[bool] = True

    size: Annotated[int, Meta(ge=1)] = 4
    top: Annotated[int, Meta(ge=1)] = 1

    def of_group(self, group: Group) -> Floats:
        n = len(group.rewards)
        order = group.rewards.argsort(kind="stable")
        x = group.rewards[order]
        size = min(self.size, n - 1)
        rest = rank_weights(n - 1, size, min(self.top, size))
        below = np.concatenate([[0.0], (rest * x[:-1]).cumsum()])
        above = np.concatenate([(rest * x[1:])[::-1].cumsum()[::-1], [0.0]])
        advantages = np.empty(n)
        advantages[order] = n * (rank_weights(n, size, min(self.top, size)) @ x - below - above)
        return advantages


@ADVANTAGES.register("bnpo")
class Bnpo(Advantage, frozen=True):
    """(r - p) / f(p), where p is the group's mean reward and f the density of Beta(1 + a/3, 1 + b/3), with both
    parameters at least 1. (a, b) is fitted to the means of the batch by their moments, and 1/f is at most 1e6. Rewards
    of a batch are scaled to the range from 0 to 1.

    Source: BNPO, arXiv 2506.02864, whose fit treats the binomial noise of the means as differences between prompts. If
    the means cannot be fitted (fewer than two, or all equal), f is 1.
    """

    compares: ClassVar[bool] = True

    def of_batch(self, groups: Sequence[Group]) -> list[Floats]:
        groups = in_unit_range(groups)
        means = np.array([g.rewards.mean() for g in groups])
        a, b = _beta_by_moments(means)
        alpha, beta = max(1.0, 1 + a / 3), max(1.0, 1 + b / 3)
        log_norm = math.lgamma(alpha) + math.lgamma(beta) - math.lgamma(alpha + beta)
        advantages: list[Floats] = []
        for group, p in zip(groups, means.tolist(), strict=True):
            if same(group.rewards):
                advantages.append(np.zeros_like(group.rewards))
                continue
            log_density = (alpha - 1) * math.log(p) + (beta - 1) * math.log1p(-p) - log_norm
            advantages.append((group.rewards - p) * math.exp(min(-log_density, math.log(1e6))))
        return advantages


@ADVANTAGES.register("reinforce_pp")
class ReinforcePp(Advantage, frozen=True):
    """(r - mean) / sqrt(var + 1e-8) over all response tokens of the batch, with Bessel's correction. There is no
    baseline per prompt, so rollouts of easy prompts become more likely and those of hard prompts less likely. Source:
    REINFORCE++, arXiv 2501.03262, for a reward at the end, without KL or discount."""

    compares: ClassVar[bool] = True

    def of_batch(self, groups: Sequence[Group]) -> list[Floats]:
        rewards = np.concatenate([g.rewards for g in groups])
        tokens = np.concatenate([g.lengths for g in groups])
        if same(rewards):
            return [np.zeros_like(g.rewards) for g in groups]
        mean = np.average(rewards, weights=tokens)
        variance = (tokens * (rewards - mean) ** 2).sum() / (tokens.sum() - 1)
        return [(g.rewards - mean) / math.sqrt(variance + 1e-8) for g in groups]


@functools.cache
def rank_weights(n: int, size: int, top: int) -> Floats:
    """Return the weights [n] of rewards in ascending order in the mean of the `top` largest of `size` of them, averaged
    over all subsets of that size. Rank m is j-th in C(m-1, j-1) C(n-m, size-j) of the C(n, size) subsets."""
    best = range(size - top + 1, size + 1)
    subsets = [sum(math.comb(m - 1, j - 1) * math.comb(n - m, size - j) for j in best) for m in range(1, n + 1)]
    return np.array([s / (top * math.comb(n, size)) for s in subsets])


def _beta_by_moments(means: Floats) -> tuple[float, float]:
    """Return (a, b) of the Beta distribution with the mean and variance (Bessel) of `means`; (0, 0) if they agree."""
    if len(means) < 2 or same(means):
        return 0.0, 0.0
    mean = float(means.mean())
    strength = mean * (1 - mean) / float(means.var(ddof=1)) - 1
    return strength * mean, strength * (1 - mean)
