"""Weighted draw of a batch's prompts from a larger pool of candidates, by their sampling probabilities."""

from __future__ import annotations

import math
from typing import Any

import numpy as np

from gvm_stream.allocator.arrays import Floats, Ints
from gvm_stream.allocator.policies import Policy, PromptStats
from gvm_stream.allocator.published.elimination import STATES, Elimination
from gvm_stream.allocator.selection.base import (
    SELECTION_STREAM,
    ChosenPrompts,
    PromptSelector,
    Selection,
    SelectionRequest,
)
from gvm_stream.allocator.selection.inclusion import capped_shares, systematic_sample

MIN_CANDIDATES = 8
"""Minimum number of candidates per step, because sampling probabilities are computed relative to the other
candidates."""
MAX_CANDIDATES = 32
"""Greatest number of candidates for each prompt of a step."""
MIN_QUOTA = 0.1
"""Minimum fraction of its share that a stratum gets in a step, while other strata make up for a deficit."""


class WeightedDraw(PromptSelector):
    """Draws from candidates in the order of the epoch, with given probabilities or those of `Elimination`."""

    def __init__(self, policy: Policy, rollouts: float) -> None:
        """`rollouts` is the mean group size."""
        super().__init__(policy)
        if isinstance(inner := policy.unwrapped(), Elimination):
            self.elimination = inner
        self._rollouts = rollouts
        self._mean_score = 1.0
        """Moving average of the candidates' mean sampling probability, minimum over strata. It sizes the candidate
        pool."""
        self._owed: Floats = np.zeros(0)
        """Deficit of each stratum against its share, in groups, from steps in which it had too few candidates."""

    def _take(self, request: SelectionRequest, count: int) -> ChosenPrompts:
        candidates = np.array(request.next(self.candidates_for(count)), np.int64)
        if not len(candidates):
            return ChosenPrompts([])
        stats, (strata, shares) = request.stats(candidates, SELECTION_STREAM), request.prompts.strata.of(candidates)
        selection = self.select(stats, count, strata, shares, request.shadow_share)
        return ChosenPrompts(candidates[selection.indices].tolist(), selection=selection)

    def candidates_for(self, count: int) -> int:
        """Return the size of the candidate pool at which the best candidates are almost certain to be among the `count`
        selected prompts."""
        return max(math.ceil(round(count * min(1 / self._mean_score, MAX_CANDIDATES), 6)), MIN_CANDIDATES)

    def expect(self, stats: PromptStats, odds: Floats | None = None) -> None:
        """Initialise the size of the candidate pool from a sample of prompts. Do nothing once a candidate has been
        skipped. `odds` are as in `select`."""
        if len(stats.prompts) and not self.has_skipped:
            scores = self.elimination.chances(stats) if odds is None else odds / odds.max()
            self._mean_score = float(scores.mean())

    def select(
        self,
        stats: PromptStats,
        count: int,
        strata: Ints,
        shares: Floats | None = None,
        shadow_share: float = 0.0,
        odds: Floats | None = None,
    ) -> Selection:
        """Draw `count` of the candidates in `stats`, or all if they are fewer. `strata` [M] has the stratum of each.
        `shares` [S] has the fraction of all groups that each stratum is to get, by default that of the candidates.
        The control groups (`shadow_share`) go to the leading candidates, so the candidates must be in random order.
        Within a stratum, probabilities are in proportion to `odds` [M], if they are given."""
        count = min(count, len(strata))
        shadows = min(int(stats.rng.binomial(count, shadow_share)), count - 1)
        if shares is None:
            quotas = (count - shadows) * np.bincount(strata[shadows:]) / (len(strata) - shadows)
        else:
            quotas = self._quotas(count - shadows, strata[:shadows], strata[shadows:], shares)
        scores, inclusion, sampling_probs = np.ones(len(strata)), np.zeros(len(strata)), np.ones(len(strata))
        means = []
        for stratum in np.flatnonzero(quotas):
            members = np.flatnonzero(strata == stratum)
            own = self.elimination.chances(stats.take(members)) if odds is None else odds[members]
            scores[members] = own if odds is None else own / own.max()
            if len(members) >= MIN_CANDIDATES:
                means.append(float(scores[members].mean()))
            free = members[members >= shadows]
            inclusion[free] = capped_shares(scores[free], quotas[stratum])
            scale = (inclusion[free] / scores[free]).max()
            sampling_probs[members] = np.minimum(scale * scores[members], 1) / inclusion[free].mean()
        self._mean_score += (min(means or [float(scores.mean())]) - self._mean_score) / 2

        # In this order, each stratum and each range of scores gets its expected number, give or take one.
        order = shadows + np.lexsort((scores[shadows:], strata[shadows:]))
        drawn = order[systematic_sample(inclusion[order], stats.rng.random())]
        indices = np.concatenate([np.arange(shadows), np.sort(drawn)])
        states = np.delete(self.elimination.states(stats.posterior, stats.groups, stats.grades), indices)
        costs = np.delete(stats.cost, indices)
        for state, tokens in zip(STATES, np.bincount(states, costs, len(STATES)).tolist(), strict=True):
            self.skipped_tokens[state] += self._rollouts * tokens
        weights = np.where(self.elimination.unbiased & (indices >= shadows), 1 / sampling_probs[indices], 1.0)
        return Selection(indices, sampling_probs[indices], weights, shadows)

    def thin(self, stats: PromptStats, offered: int) -> Selection:
        """Draw each of the first `offered` prompts in `stats` independently, with its sampling probability. The other
        prompts only serve to normalise these probabilities."""
        scores = self.elimination.chances(stats)
        indices = np.flatnonzero(stats.rng.random(offered) < scores[:offered])
        sampling_probs = scores[indices] / scores.mean()
        weights = np.where(self.elimination.unbiased, 1 / sampling_probs, 1.0)
        return Selection(indices, sampling_probs, weights, shadows=0)

    def _quotas(self, count: int, taken: Ints, free: Ints, shares: Floats) -> Floats:
        """Return the expected number of prompts [S] to draw from each stratum."""
        step, room = count + len(taken), np.bincount(free, minlength=len(shares)).astype(np.float64)
        owed = np.pad(self._owed, (0, len(shares) - len(self._owed)))
        owed += step * shares - np.bincount(taken, minlength=len(shares))
        quotas, present = np.zeros(len(shares)), room > 0
        quotas[present] = capped_shares(np.maximum(owed, MIN_QUOTA * step * shares)[present], count, room[present])
        self._owed = (owed - quotas).clip(-step, step)
        return quotas

    def state_dict(self) -> dict[str, Any]:
        return {"mean_chance": self._mean_score, "owed": self._owed.tolist(), "skipped": dict(self.skipped_tokens)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._mean_score, self._owed = state["mean_chance"], np.array(state["owed"])
        self.skipped_tokens = dict(state["skipped"])
