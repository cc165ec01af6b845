"""Detects a collapse of the policy's entropy by comparing its first batches with its last ones."""

from __future__ import annotations

import statistics
from collections.abc import Iterable
from typing import NamedTuple

WINDOW = 5
"""Number of batches over which the median is taken, so that a single odd batch does not count."""
COLLAPSED_SHARE = 0.1
"""The entropy has collapsed if it is below this share of that over the first batches and also below
`COLLAPSED_NATS`."""
COLLAPSED_NATS = 0.02
"""Bound in nats per token, at which about one token in 300 differs from the one that the policy nearly always takes.
The share alone would also warn about a policy that begins with far more entropy than it needs, and this bound alone
about a policy that has little entropy from the start."""

MEANING = "The samples of a prompt are now nearly the same, so pass@k will hardly rise any more."
ADVICE = "Lower learner.lr, set learner.entropy_bonus above 0, or stop earlier."


class EntropyTrend(NamedTuple):
    """Median entropy over the first and over the last batches, in nats per token."""

    first: float
    last: float
    collapsed: bool


def entropy_trend(entropies: Iterable[float | None]) -> EntropyTrend | None:
    """Return the trend of the entropies of all batches, given in order, or None if fewer than two batches have one.

    Values of 0 and None are left out. They come from batches that were not trained on, and from learners that do not
    measure the entropy.
    """
    measured = [entropy for entropy in entropies if entropy is not None and entropy > 0]
    window = min(WINDOW, len(measured) // 2)
    if not window:
        return None
    first, last = statistics.median(measured[:window]), statistics.median(measured[-window:])
    if last < COLLAPSED_SHARE * measured[0] and last >= COLLAPSED_SHARE * first:  # it fell within the first batches
        first = measured[0]
    collapsed = window == WINDOW and last < COLLAPSED_SHARE * first and last < COLLAPSED_NATS
    return EntropyTrend(first, last, collapsed)
