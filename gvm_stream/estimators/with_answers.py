"""Advantages whose baselines are the rewards of extra answers that producers generate (`ExtraAnswers`)."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import Annotated, ClassVar, Literal

import numpy as np
from msgspec import Meta

from gvm_stream.allocator.arrays import Floats
from gvm_stream.allocator.coefficients import SAME_REWARD
from gvm_stream.estimators.base import ADVANTAGES, Advantage, ExtraAnswers, Group, in_unit_range

PARTS = 4
"""Default number of token budgets of `brpo`."""


@ADVANTAGES.register("remax")
class Remax(Advantage, frozen=True):
    """r - reward of the greedy answer to the prompt. It is unbiased, also for n = 1. If the greedy answer has no
    verdict, the advantage is 0. Source: ReMax, arXiv 2310.10505."""

    single: ClassVar[bool] = True

    def extra_answers(self, max_tokens: int) -> ExtraAnswers:
        return ExtraAnswers(greedy=True)

    def of_group(self, group: Group) -> Floats:
        return np.nan_to_num(group.rewards - group.answers[:, 0], nan=0.0)


@ADVANTAGES.register("brpo")
class Brpo(Advantage, frozen=True):
    """Rewards at several budgets of tokens, for the objective sum_s P_s E[R_s]: R_s is the reward of an answer that is
    forced after b_s tokens of the response, P_s the weight of that budget, and the last budget is the whole response
    with its own reward. A response that ends before b_s has its own reward there, too.

    With S budgets, the advantage of a token between b_(s-1) and b_s (s = 0, 1, ...) is

        sum over k >= s of P_k R_k  -  (s V1 + (S - s) V2) / S

    V1 is the mean of the R_k before s, weighted by 2^k, times the sum of the P_k from s on. V2 is the mean of the first
    term over the other rollouts, or 0 if there are none. A rollout with an answer that has no verdict gets the
    advantage 0 and does not count in V2. The rewards of a batch are scaled to the range from 0 to 1.

    Source: BRPO in AnytimeReasoner, arXiv 2505.13438, and its released code. V2 has the leave-one-out form, which is
    unbiased (the published one includes the rollout itself). The forced answers themselves are not trained on.
    """

    single: ClassVar[bool] = True
    by_token: ClassVar[bool] = True

    budgets: tuple[Annotated[int, Meta(ge=1)], ...] = ()
    """Numbers of response tokens, ascending, without the last budget. Empty: a quarter, a half and three quarters of
    `sampling.max_tokens`."""
    prior: Literal["linear", "uniform", "base"] = "linear"
    """Weights of the budgets: in proportion to their tokens, equal, or that of the whole response alone. `base` is the
    usual objective, with the forced answers as baselines only."""
    samples: Annotated[int, Meta(ge=1)] = 4
    """Number of answers at each budget, of which the mean reward is taken."""
    text: str = ""
    """Text that is appended to the truncated response to force an answer."""
    answer_tokens: Annotated[int, Meta(ge=1)] = 128
    """Maximum length of a forced answer, in tokens."""

    def extra_answers(self, max_tokens: int) -> ExtraAnswers:
        cuts = tuple(budget for budget in self._budgets(max_tokens) for _ in range(self.samples))
        return ExtraAnswers(cuts=cuts, text=self.text, max_tokens=self.answer_tokens)

    def of_group(self, group: Group) -> Floats:
        budgets = np.array(self._budgets(group.max_tokens))
        n, size = len(group.rewards), len(budgets) + 1
        own = group.rewards[:, None]
        forced = group.answers.reshape(n, size - 1, self.samples).mean(2)
        rewards = np.concatenate([np.where(budgets < group.lengths[:, None], forced, own), own], 1)
        known = ~np.isnan(rewards).any(1)
        rewards = np.where(known[:, None], rewards, 0.0)

        weights = self._weights(np.append(budgets, group.max_tokens))
        ahead = weights[::-1].cumsum()[::-1]
        returns = (rewards * weights)[:, ::-1].cumsum(1)[:, ::-1]
        recent = 2.0 ** np.arange(size)
        past = (rewards * recent).cumsum(1)[:, :-1] / recent.cumsum()[:-1]
        own_past = np.concatenate([np.zeros((n, 1)), past], 1) * ahead
        of_others = (returns.sum(0) - returns) / max(known.sum() - 1, 1)
        order = np.arange(size)
        advantages = returns - (order * own_past + (size - order) * of_others) / size
        # Rounding must not make a signal of equal rewards.
        rounded = np.abs(advantages) <= SAME_REWARD * np.abs(rewards).max()
        advantages[rounded | ~known[:, None]] = 0.0
        return np.asarray(advantages[:, np.searchsorted(budgets, np.arange(group.lengths.max()), side="right")])

    def of_batch(self, groups: Sequence[Group]) -> list[Floats]:
        return super().of_batch(in_unit_range(groups))

    def _budgets(self, max_tokens: int) -> tuple[int, ...]:
        if not self.budgets:
            return tuple(sorted({max_tokens * part // PARTS for part in range(1, PARTS)} - {0}))
        if any(low >= high for low, high in pairwise((*self.budgets, max_tokens))):
            raise ValueError(
                f"learner.advantage_options.budgets = {list(self.budgets)} must ascend and stay below "
                f"sampling.max_tokens = {max_tokens}, which is the last budget"
            )
        return self.budgets

    def _weights(self, budgets: Floats) -> Floats:
        weights = {"linear": budgets, "uniform": np.ones(len(budgets)), "base": budgets == budgets[-1]}[self.prior]
        return np.asarray(weights / weights.sum())
