"""Weighted draw of a batch's prompts from a larger pool of candidates, by their sampling probabilities."""

from __future__ import annotations

import math
from typing import Any

import numpy as np

from gvm_stream.allocator.arrays import Floats, Ints
from gvm_stream.allocator.policies import Policy, PromptStats
from gvm_stream.allocator.published.elimination import STATES, Elimination
from gvm_stream.allocator.rule import Adaptive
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
        self._mean_chance = 1.0
        """Moving average of the candidates' mean sampling probability, minimum over strata. It sizes the candidate
        pool."""
        self._owed: Floats = np.zeros(0)
        """Deficit of each stratum against its share, in groups, from steps in which it had too few candidates."""

    def _take(self, request: SelectionRequest, count: int) -> ChosenPrompts:
        candidates = np.array(request.next(self.candidates_for(count)), np.int64)
        if not len(candidates):
            return ChosenPrompts([])
        view, (strata, shares) = request.stats(candidates, SELECTION_STREAM), request.prompts.strata.of(candidates)
        selection = self.select(view, count, strata, shares, request.shadow_share)
        return ChosenPrompts(candidates[selection.indices].tolist(), selection=selection)

    def candidates_for(self, count: int) -> int:
        """Return the size of the candidate pool at which the best candidates are almost certain to be among the `count`
        selected prompts."""
        return max(math.ceil(round(count * min(1 / self._mean_chance, MAX_CANDIDATES), 6)), MIN_CANDIDATES)

    def expect(self, view: PromptStats) -> None:
        """Initialise the size of the candidate pool from a sample of prompts. Do nothing once a candidate has been
        skipped."""
        if self.has_skipped or not len(view.prompts):
            return
        if isinstance(self._policy, Adaptive):
            self._mean_chance = 1 / float(self._policy.curriculum_weights(view, np.zeros_like(view.prompts)).max())
        else:
            self._mean_chance = float(self.elimination.chances(view).mean())

    def select(
        self,
        view: PromptStats,
        count: int,
        strata: Ints,
        shares: Floats | None = None,
        shadow_share: float = 0.0,
        odds: Floats | None = None,
    ) -> Selection:
        """Draw `count` of the candidates in `view`, or all if they are fewer. `strata` [M] has the stratum of each, and
        `shares` [S] the fraction of all groups that each stratum is to get, by default its fraction of the candidates.
        The control groups (`shadow_share`) go to the leading candidates, so the candidates must be in random order.
        Within a stratum, probabilities are in proportion to `odds` [M], if they are given."""
        count = min(count, len(strata))
        shadows = min(int(view.rng.binomial(count, shadow_share)), count - 1)
        if shares is None:
            quotas = (count - shadows) * np.bincount(strata[shadows:]) / (len(strata) - shadows)
        else:
            quotas = self._quotas(count - shadows, strata[:shadows], strata[shadows:], shares)
        wanted, inclusion, chances = np.ones(len(strata)), np.zeros(len(strata)), np.ones(len(strata))
        means = []
        for stratum in np.flatnonzero(quotas):
            members = np.flatnonzero(strata == stratum)
            own = self.elimination.chances(view.take(members)) if odds is None else odds[members]
            wanted[members] = own if odds is None else own / own.max()
            if len(members) >= MIN_CANDIDATES:
                means.append(float(wanted[members].mean()))
            free = members[members >= shadows]
            inclusion[free] = capped_shares(wanted[free], quotas[stratum])
            scale = (inclusion[free] / wanted[free]).max()
            chances[members] = np.minimum(scale * wanted[members], 1) / inclusion[free].mean()
        self._mean_chance += (min(means or [float(wanted.mean())]) - self._mean_chance) / 2

        # In this order, each stratum and each range of chances gets its expected number, give or take one.
        order = shadows + np.lexsort((wanted[shadows:], strata[shadows:]))
        drawn = order[systematic_sample(inclusion[order], view.rng.random())]
        indices = np.concatenate([np.arange(shadows), np.sort(drawn)])
        states = np.delete(self.elimination.states(view.posterior, view.groups, view.grades), indices)
        costs = np.delete(view.cost, indices)
        for state, tokens in zip(STATES, np.bincount(states, costs, len(STATES)).tolist(), strict=True):
            self.skipped_tokens[state] += self._rollouts * tokens
        weights = np.where(self.elimination.unbiased & (indices >= shadows), 1 / chances[indices], 1.0)
        return Selection(indices, chances[indices], weights, shadows)

    def thin(self, view: PromptStats, offered: int) -> Selection:
        """Draw each of the first `offered` prompts in `view` independently, with its sampling probability. The other
        prompts only serve to normalise these probabilities."""
        wanted = self.elimination.chances(view)
        indices = np.flatnonzero(view.rng.random(offered) < wanted[:offered])
        chances = wanted[indices] / wanted.mean()
        return Selection(indices, chances, np.where(self.elimination.unbiased, 1 / chances, 1.0), shadows=0)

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
        return {"mean_chance": self._mean_chance, "owed": self._owed.tolist(), "skipped": dict(self.skipped_tokens)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._mean_chance, self._owed = state["mean_chance"], np.array(state["owed"])
        self.skipped_tokens = dict(state["skipped"])
