"""The base class of advantage estimators, their inputs, and their registry."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import ClassVar, Literal

import msgspec
import numpy as np

from gvm_stream.allocator.arrays import Bools, Floats
from gvm_stream.allocator.coefficients import SAME_REWARD, success_mask
from gvm_stream.allocator.statistics.reward_scale import RecentRewards
from gvm_stream.common.reward_signal import GroupRewards, RewardScale
from gvm_stream.estimators.registry import Registry
from gvm_stream.sample import SampleGroup

SCALE_GROUPS = 64
"""Number of groups of a batch that give the scale if the allocator has given none."""


@dataclass(frozen=True, eq=False)
class Group:
    """The n >= 1 rollouts of a prompt that can be trained on, in launch order. Arrays are [n]."""

    rewards: Floats
    """Finite rewards."""
    lengths: Floats
    """Numbers of response tokens, at least 1."""
    coefficients: Floats
    """Coefficients c_j of the allocator. Its estimate of the prompt's gradient is sum_j c_j grad log pi(y_j)."""
    size: int
    """Number of rollouts with which the allocator closed the group, including those dropped as stale (too far
    off-policy)."""
    prior: tuple[float, float]
    """Beta parameters (successes, failures) of the acceptance rate, from earlier groups only."""
    answers: Floats = field(default_factory=lambda: np.zeros((0, 0)))
    """Rewards of the extra answers of each rollout, [n, K] in the order of `ExtraAnswers`; NaN for those without a
    verdict and those that were not made."""
    max_tokens: int = 0
    """Maximum response length, `sampling.max_tokens`."""
    successes: Bools | None = None
    scale: RewardScale | None = None
    """Scale of the run's rewards, from the allocator."""

    @property
    def outcomes(self) -> GroupRewards:
        return GroupRewards(self.rewards.tolist(), self.accepted.tolist())

    @property
    def accepted(self) -> Bools:
        """Mask of the correct rollouts: `successes` if given, otherwise those with a reward of at least 0.5."""
        return success_mask(self.rewards, self.successes)


def group_of(group: SampleGroup, max_tokens: int, num_extra_rewards: int = 0) -> Group:
    """Return the `Group` that an advantage estimator gets, made of the samples that have no advantage yet."""
    samples = [sample for sample in group.samples if sample.advantage is None]
    answers = np.full((len(samples), num_extra_rewards), np.nan)
    for row, sample in zip(answers, samples, strict=True) if num_extra_rewards else ():
        found = sample.extra_rewards[: row.size]  # after the advantage was changed, some batches have others, or none
        row[: len(found)] = found  # None becomes NaN
    return Group(
        rewards=np.array([sample.reward for sample in samples]),
        lengths=np.array([float(sample.num_loss_tokens) for sample in samples]),
        coefficients=np.array([sample.score_weight for sample in samples]),
        size=len(group.rollouts),
        prior=group.prior,
        answers=answers,
        successes=np.array([sample.success for sample in samples]),
        max_tokens=max_tokens,
        scale=group.scale,
    )


class ExtraAnswers(msgspec.Struct, frozen=True, kw_only=True):
    """Extra generations that an advantage needs for its baselines, beside each rollout. Producers score them like the
    rollout and report their rewards. They are not trained on."""

    greedy: bool = False
    """True for one greedy answer to the prompt, which all rollouts of the prompt share."""
    cuts: tuple[int, ...] = ()
    """Ascending truncation lengths, in response tokens. For each that the response exceeds, an answer is forced: it is
    sampled after the truncated response followed by `text`."""
    text: str = ""
    """Text that is appended to make the model answer at once. If empty, a default that fits the verifier is used."""
    max_tokens: int = 0
    """Maximum length of a forced answer in tokens, not counting `text`."""

    @property
    def count(self) -> int:
        return self.greedy + len(self.cuts)

    def token_limits(self, max_tokens: int) -> list[int]:
        """Return the maximum length of each answer, given that of a response."""
        return [max_tokens] * self.greedy + [min(self.max_tokens, max_tokens)] * len(self.cuts)


@dataclass(frozen=True, eq=False)
class Measured:
    """Log-ratios and squared gradient norms of a group's rollouts, in their order, from a forward pass of the
    learner."""

    log_ratios: Sequence[Floats]
    """Log-probs of the learner minus those at sampling, [T_j] for each rollout, in nats."""
    energies: Sequence[Floats]
    """Squared gradient norms of each rollout: [1], of the response's log-prob in the lm_head; or [T_j], of the tokens'
    log-probs in the logits. `Advantage.measured` says which."""

    @property
    def grad_sq_norms(self) -> Sequence[Floats]:
        return self.energies


class Advantage(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Base class of advantages. The fields are hyper-parameters. Override `of_group`, or `of_batch` if groups depend on
    each other."""

    compares: ClassVar[bool] = False
    """True if rewards are compared with each other. Advantages are then exactly 0 where rewards do not differ, apart
    from rounding."""
    measured: ClassVar[Literal["", "response", "token"]] = ""
    """If set, `of_measured` gives the final advantages, from squared norms of whole responses or of tokens, for the
    groups in which `of_group` finds an advantage. This takes a forward pass over these groups beforehand."""
    single: ClassVar[bool] = False
    """True if the estimator has a baseline even in a group of one rollout."""
    by_token: ClassVar[bool] = False
    """True if `of_group` returns [n, T] and not [n]: an advantage for each token of the longest response. Those after
    the end of a response are not used."""

    def extra_answers(self, max_tokens: int) -> ExtraAnswers:
        """Return which further answers are needed, for responses of at most `max_tokens` tokens. Raise ValueError if a
        hyper-parameter is incompatible with this number."""
        return ExtraAnswers()

    def of_group(self, group: Group) -> Floats:
        """Return the advantages [n]. If the class `compares`, only groups of n >= 2 rewards that differ come here."""
        raise NotImplementedError

    def of_batch(self, groups: Sequence[Group]) -> list[Floats]:
        """Return the advantages of each group, as `of_group` does."""
        return [np.zeros_like(g.rewards) if self.compares and same(g.rewards) else self.of_group(g) for g in groups]

    def of_measured(self, group: Group, measured: Measured) -> list[Floats]:
        """Return the advantages of each rollout, [1] or by token [T_j]. Called only if the class is `measured`."""
        raise NotImplementedError


ADVANTAGES = Registry(
    "learner.advantage",
    Advantage,
    {
        "raft_pp": 'RAFT++ is learner.advantage = "raft" with learner.loss = "ppo_clip"',
        "stratified": 'the path-count estimator is "allocated", with allocation.design = "sequential"',
        "reinforce_ada": 'it is "allocated", with allocation.policy = "reinforce_ada_balance", "_pos" or "_est"',
    },
)


def same(r: Floats) -> bool:
    """Return True if the rewards do not differ: there is only one, or they are equal up to rounding, because the
    floating-point mean of equal numbers may differ from them."""
    return bool(np.ptp(r) <= SAME_REWARD * np.abs(r).max())


def scales_of(groups: Sequence[Group]) -> list[RewardScale]:
    """Return the scale of each group. One that has none gets that of other groups of the batch, which cannot tell
    whether the rewards of the run are binary."""
    batch = [group.outcomes for group in groups[:SCALE_GROUPS]]
    whole = RecentRewards().after(batch).scale(batch)

    def of_others(number: int) -> RewardScale:
        others = batch[:number] + batch[number + 1 :]
        scale = whole if whole.binary and others else RecentRewards().after(others).scale(others, min_mixed=1)
        return RewardScale(scale.gap, scale.tolerance)

    return [group.scale or of_others(number) for number, group in enumerate(groups)]


def reward_scale(groups: Sequence[Group]) -> tuple[float, float]:
    """Return the lowest reward of a batch and the distance to the highest. Estimators that are published for rewards of
    0 and 1 use these to rescale the rewards. If all are equal, a success stands for 1 and a failure for 0."""
    rewards = np.concatenate([r for g in groups for r in (g.rewards, g.answers[~np.isnan(g.answers)])] or [[0.0]])
    if same(rewards):
        return float(rewards[0]) - any(g.accepted.any() for g in groups), 1.0
    return float(rewards.min()), float(np.ptp(rewards))


def in_unit_range(groups: Sequence[Group]) -> Sequence[Group]:
    """Return the groups with their rewards rescaled to [0, 1]. Groups without explicit `successes` are left as they are
    if their rewards lie in that range."""
    if all(g.successes is None and 0 <= g.rewards.min() <= g.rewards.max() <= 1 for g in groups):
        return groups
    low, span = reward_scale(groups)
    return [
        replace(g, rewards=(g.rewards - low) / span, answers=(g.answers - low) / span, successes=g.accepted)
        for g in groups
    ]
