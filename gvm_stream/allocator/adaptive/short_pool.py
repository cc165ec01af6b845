"""Batches for which the preferred prompts run short, as they do late in a run or in a small pool.

A prompt has at most one group in a batch. If its odds ask for several, that group gets the weight of all of them. It
then needs their rollouts too, and these must not go to solved prompts that merely fill the other places.
"""

from __future__ import annotations

import numpy as np

from gvm_stream.allocator.adaptive.rule import SCALES, SLACK, Candidates
from gvm_stream.allocator.arrays import Floats
from gvm_stream.allocator.selection.draw import Selection


def runs_short(odds: Floats, places: int) -> bool:
    """Return whether a draw for so many places would ask for clearly more than one group of some candidate."""
    return bool(places * odds.max() > SLACK * odds.sum())


def different_prompts(odds: Floats, places: int) -> int:
    """Return the number of prompts that a draw for so many places has, if a prompt may take several."""
    return round(float(np.minimum(places * odds / odds.sum(), 1).sum()))


def size_factors(candidates: Candidates, scale: float, drawn: Selection, total: float) -> Floats:
    """Return the factors [B] on the sizes of the drawn groups with which the batch has `total` rollouts.

    They are proportional to the factor by which a prompt was drawn less often than its odds ask, and so to its weight.
    The batch stays below the total if `max_rollouts` limits its preferred prompts.
    """
    keep_probs = candidates.keep_probs(scale)
    odds = candidates.curriculum * keep_probs
    excess = odds[drawn.indices] / odds.mean() / drawn.sampling_probs
    excess[: drawn.shadows] = 0  # they are drawn uniformly, and keep their smallest size
    wanted = excess * (candidates.needed(scale) / keep_probs)[drawn.indices]
    common = total / wanted.sum() * np.geomspace(1 / candidates.max_rollouts, 1, SCALES)
    sizes = (common[:, None] * wanted).clip(candidates.min_rollouts[drawn.indices], candidates.max_rollouts)
    return np.asarray(np.interp(total, sizes.sum(axis=1), common) * excess)
