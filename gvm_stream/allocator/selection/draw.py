"""Weighted draw of a batch's prompts from a larger pool of candidates, by their sampling probabilities."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np

from gvm_stream.allocator.arrays import Floats, Ints
from gvm_stream.allocator.selection.inclusion import capped_shares, systematic_sample
from gvm_stream.allocator.selection.states import STATES

SELECTION_STREAM = 1
"""Number of a batch's random stream for selecting its prompts."""
CALL_STREAM = 5
"""The same for a call of `BatchAllocator.select`."""
MIN_CANDIDATES = 8
"""Minimum number of candidates per step, because sampling probabilities are computed relative to the other
candidates."""
MAX_CANDIDATES = 32
"""Greatest number of candidates for each prompt of a step."""
MIN_QUOTA = 0.1
"""Minimum fraction of its share that a stratum gets in a step, while other strata make up for a deficit."""


class Selection(NamedTuple):
    """The selected candidates. Arrays are [B]."""

    indices: Ints
    sampling_probs: Floats
    """Inclusion probability, divided by that of a uniform draw from the same stratum."""
    weights: Floats
    """Importance weights: 1 / `sampling_probs` if the draw is to be undone, otherwise 1."""
    controls: int
    """Number of leading entries that were drawn uniformly, as control groups. Their importance weight is 1."""


class CandidateDraw:
    """Draws from candidates by their scores, which are above 0 and at most 1."""

    def __init__(self, rollouts: float) -> None:
        """`rollouts` is the mean group size."""
        self._rollouts = rollouts
        self.skipped_tokens = dict.fromkeys(STATES, 0.0)
        """Expected tokens of the groups that skipped candidates would have had, by the state of the prompt."""
        self._mean_score = 1.0
        """Moving average of the candidates' mean score, minimum over strata. It sizes the candidate pool."""
        self._owed: Floats = np.zeros(0)
        """Deficit of each stratum against its share, in groups, from steps in which it had too few candidates."""

    def candidates_for(self, count: int) -> int:
        """Return the size of the candidate pool at which the best candidates are almost certain to be among the `count`
        selected prompts."""
        return max(math.ceil(round(count * min(1 / self._mean_score, MAX_CANDIDATES), 6)), MIN_CANDIDATES)

    def expect(self, scores: Floats) -> None:
        """Size the candidate pool by the scores of a sample of prompts, unless a candidate has been skipped."""
        if not any(self.skipped_tokens.values()):
            self._mean_score = float(scores.mean())

    def select(
        self,
        scores_of: Callable[[Ints], Floats],
        count: int,
        strata: Ints,
        shares: Floats | None,
        control_share: float,
        rng: np.random.Generator,
    ) -> Selection:
        """Draw `count` of M candidates, or all if they are fewer. `strata` [M] has the stratum of each, and `scores_of`
        gives the scores of a stratum's members. `shares` [S] has the fraction of all groups that each stratum is to
        get; None for that of the candidates. The control groups (`control_share`) go to the leading candidates, so the
        candidates must be in random order."""
        count = min(count, len(strata))
        controls = min(int(rng.binomial(count, control_share)), count - 1)
        if shares is None:
            quotas = (count - controls) * np.bincount(strata[controls:]) / (len(strata) - controls)
        else:
            quotas = self._quotas(count - controls, strata[:controls], strata[controls:], shares)
        scores, inclusion, sampling_probs = np.ones(len(strata)), np.zeros(len(strata)), np.ones(len(strata))
        means = []
        for stratum in np.flatnonzero(quotas):
            members = np.flatnonzero(strata == stratum)
            scores[members] = scores_of(members)
            if len(members) >= MIN_CANDIDATES:
                means.append(float(scores[members].mean()))
            free = members[members >= controls]
            inclusion[free] = capped_shares(scores[free], quotas[stratum])
            scale = (inclusion[free] / scores[free]).max()
            sampling_probs[members] = np.minimum(scale * scores[members], 1) / inclusion[free].mean()
        self._mean_score += (min(means or [float(scores.mean())]) - self._mean_score) / 2

        # In this order, each stratum and each range of scores gets its expected number, give or take one.
        order = controls + np.lexsort((scores[controls:], strata[controls:]))
        drawn = order[systematic_sample(inclusion[order], rng.random())]
        indices = np.concatenate([np.arange(controls), np.sort(drawn)])
        return Selection(indices, sampling_probs[indices], np.ones(len(indices)), controls)

    def count_skipped(self, drawn: Selection, states: Ints, costs: Floats) -> None:
        """Count the tokens of the candidates that were not drawn, from the states and the costs [M] of all."""
        skipped = np.bincount(np.delete(states, drawn.indices), np.delete(costs, drawn.indices), len(STATES))
        for state, tokens in zip(STATES, skipped.tolist(), strict=True):
            self.skipped_tokens[state] += self._rollouts * tokens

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
