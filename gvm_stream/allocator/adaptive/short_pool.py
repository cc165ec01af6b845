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
    odds = candidates.odds(scale)
    excess = odds[drawn.indices] / odds.mean() / drawn.sampling_probs
    excess[: drawn.controls] = 0  # they are drawn uniformly, and keep their smallest size
    usual_sizes = candidates.needed(scale) / candidates.keep_probs(scale)
    wanted = excess * usual_sizes[drawn.indices]

    # The bounds on sizes change their sum, so the factor that all groups share is interpolated from several tries.
    tries = total / wanted.sum() * np.geomspace(1 / candidates.max_rollouts, 1, SCALES)
    sizes = (tries[:, None] * wanted).clip(candidates.min_rollouts[drawn.indices], candidates.max_rollouts)
    shared_factor = np.interp(total, sizes.sum(axis=1), tries)
    return np.asarray(shared_factor * excess)
