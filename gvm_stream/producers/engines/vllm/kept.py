"""Reads the tokens that vLLM's sampler has kept from its processed log-probs, in which all others are impossible.

vLLM's `return_sampling_mask` would say the same, but only one of its model runners has it, and none on a CPU.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import Any

import numpy as np
import numpy.typing as npt

from gvm_stream.config.sampling import max_kept
from gvm_stream.producers.engines.base import Int32, Request

Row = Sequence[float] | npt.NDArray[Any]
IMPOSSIBLE = -9999.0
"""Log-prob that a server sends in place of -inf."""


def logprobs_for(top_k: int, vocabulary: int) -> int:
    """Return the number of likeliest tokens whose log-probs vLLM is to report, beside that of the sampled one."""
    return min(max_kept(top_k) - 1, vocabulary) if top_k else 0


def wanted_logprobs(request: Request, vocabulary: int) -> int:
    return logprobs_for(request.top_k, vocabulary) if request.wants_kept else 0


def kept_of(ids: Sequence[Row], logprobs: Sequence[Row]) -> tuple[list[Int32], list[float]]:
    """Return the kept tokens at some positions, and the sampled token's log-prob among them. Each row has the sampled
    token, and then the likeliest ones. Its log-prob changes only if more tie for the last place than were reported."""
    if not ids:
        return [], []
    shape = len(ids), max(map(len, ids))
    tokens, scores = np.zeros(shape, np.int32), np.full(shape, -np.inf)
    for number, (row, values) in enumerate(zip(ids, logprobs, strict=True)):
        tokens[number, : len(row)], scores[number, : len(row)] = row, values
    kept = (scores > IMPOSSIBLE) & (tokens != tokens[:, :1])
    kept[:, 0] = True
    bounds, flat = [0, *kept.sum(1).cumsum().tolist()], tokens[kept]
    mass = np.add.reduceat(np.exp(scores[kept]), bounds[:-1])
    # Copies, or a long response would hold on to the tokens of all others.
    sets = [flat[start:end].copy() for start, end in pairwise(bounds)]
    return sets, (scores[:, 0] - np.log(np.where(mass > 0, mass, 1))).tolist()
