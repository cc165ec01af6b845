"""Limits on what whole sources get of the curriculum: those that never succeed, and those that teach nothing."""

from __future__ import annotations

import numpy as np

from gvm_stream.allocator.adaptive.sources import SourceFacts
from gvm_stream.allocator.arrays import Floats
from gvm_stream.allocator.selection.inclusion import capped_shares

PATIENCE = 100
"""Number of failures for which the sources that have never succeeded keep their share. They count together, since the
more of them fail, the likelier it is that each is out of reach."""
EXPLORATION = 0.04
"""Share of the draws that they keep after any number of failures, so that one is found when it comes within reach."""
MIXED = 0.04
"""Mean of p (1 - p) ** 2 from which a source has mixed outcomes: that of pass rates from 0.045 to 0.77."""
MAX_LEAD, CHANCE_PROMPTS = 1.2, 2
"""Such a source gets at most this multiple of an even share for each of its prompts, and for so many more."""
LAGGING = 0.75
"""Share of their mean slope below which a source counts as not being learned."""
MAX_SHORTFALL = 30.0
"""Number of standard errors that counts as certain. It keeps every share above 0."""


def within_patience(shares: Floats, label: SourceFacts) -> Floats:
    """Return the shares [B] that hard prompts keep, with less for the sources that have never succeeded."""
    asked = shares[label.never_succeeded].sum()
    if label.failures <= PATIENCE or not asked:
        return shares
    factor = max((PATIENCE / label.failures) ** 2, EXPLORATION * len(shares) / asked)
    return np.where(label.never_succeeded, min(factor, 1) * shares, shares)


def balanced(shares: Floats, room_to_learn: Floats, label: SourceFacts) -> Floats:
    """Return the shares [B], divided more evenly among the sources with mixed outcomes. Their total stays.

    Guesses have the most reward variance of all, and are often short, so they would take over. Only time tells them
    from what can be learned: a source whose reward does not rise like that of the others is held to less and less.
    """
    sources, first, places, sizes = np.unique(label.source, return_index=True, return_inverse=True, return_counts=True)
    totals = np.asarray(np.bincount(places, shares), np.float64)
    mixed = np.bincount(places, room_to_learn) / sizes >= MIXED
    if mixed.sum() < 2:
        return shares
    trust = _trust(label.slope[first][mixed], label.error[first][mixed])
    total, prompts = totals[mixed].sum(), sizes[mixed]
    limits = MAX_LEAD * total * trust * (prompts + CHANCE_PROMPTS) / (trust @ prompts)
    uniform_draw = prompts * min(1, total / prompts.sum())
    factors = np.ones(len(sources))
    factors[mixed] = capped_shares(totals[mixed], total, np.maximum(limits, uniform_draw)) / totals[mixed]
    return np.asarray(shares * factors[places])


def _trust(slope: Floats, error: Floats) -> Floats:
    """Return for each source how well its slope agrees with being learned, from 0 to 1. Slopes are noisy, so a source
    has to keep up only with what the sources have shown beyond their errors, and a fall counts as a standstill."""
    wanted = LAGGING * np.maximum(slope - error, 0).mean()
    shortfall = np.maximum(wanted - np.maximum(slope, 0), 0) / error
    return np.asarray(np.exp(-shortfall.clip(max=MAX_SHORTFALL)))
