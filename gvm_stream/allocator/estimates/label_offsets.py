"""An offset of the logit of the pass rate for each label, which corrects the regression where it is clearly wrong.

The regression has Gaussian priors and approximates each likelihood by a parabola. So a label without a success falls
too slowly, and rises with the trend of the others. The offsets have the exact likelihood, on a grid. Most of their
prior is at 0, and any rollout may be a change point (a hidden Markov model).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from gvm_stream.allocator.arrays import Floats, Ints, pack, unpack

GRID = np.arange(-8.0, 9.0)
PRIOR = np.where(GRID == 0, 0.8, 0.2 / (len(GRID) - 1))
HAZARD = 0.005
"""Probability that a rollout of a label has a new offset, which is drawn from the prior."""


class LabelOffsets:
    def __init__(self) -> None:
        self.posteriors: Floats = np.zeros((0, len(GRID)))
        """Probabilities of the grid's offsets [D, G], for each column of the design matrix."""
        self.values: Floats = np.zeros(0)
        """Offsets [D] that give the labels their posterior mean pass rates; 0 for other columns."""

    def widen(self, width: int) -> None:
        if more := width - len(self.values):
            self.posteriors = np.vstack([self.posteriors, np.tile(PRIOR, (more, 1))])
            self.values = np.pad(self.values, (0, more))

    def observe(
        self, labels: Sequence[Ints], logits: Floats, rollouts: Floats, log_likelihood: Callable[[Floats], Floats]
    ) -> None:
        """Learn from N groups. `labels` has their columns [N] for each categorical feature, with 0 for none, and
        `logits` their predictions with all offsets. `log_likelihood` maps logits [G, N] to that of each group."""
        for columns in labels:
            without = logits - self.values[columns]
            seen, members = np.unique(columns, return_inverse=True)
            by_label, tried = np.eye(len(seen))[members], GRID[:, None] + without
            unchanged = (1 - HAZARD) ** (rollouts @ by_label)[:, None]
            evidence = (log_likelihood(tried) @ by_label).T
            posteriors = unchanged * self.posteriors[seen] + (1 - unchanged) * PRIOR
            posteriors = posteriors * np.exp(evidence - evidence.max(1, keepdims=True)) + 1e-300
            self.posteriors[seen] = posteriors = posteriors / posteriors.sum(1, keepdims=True)

            successes, failures = ((posteriors.T * (_rate(sign * tried) @ by_label)).sum(0) for sign in (1, -1))
            odds_without = (_rate(without) @ by_label) / (_rate(-without) @ by_label)
            self.values[seen] = np.where(seen > 0, np.log(successes / failures / odds_without), 0)
            logits = without + self.values[columns]

    def state_dict(self) -> list[Any]:
        return [pack(self.posteriors), pack(self.values)]

    def load_state_dict(self, state: list[Any] | None) -> None:
        """States up to 0a835b18 have no offsets."""
        self.posteriors, self.values = map(unpack, state or LabelOffsets().state_dict())


def _rate(logits: Floats) -> Floats:
    return np.asarray(1 / (1 + np.exp(-logits.clip(-30, 30))))
