"""Micro-batches of plain rows, for tests that need no planner."""

from itertools import pairwise

import numpy as np

from gvm_stream.models.packing import PASS, cheapest_bounds, micro_batch


def pack(samples, max_tokens, device="cpu"):
    """Arrange samples, longest first, in micro-batches of at most `max_tokens` tokens, including padding."""
    longest_first = sorted(samples, key=lambda sample: sample.length, reverse=True)
    bounds = cheapest_bounds(np.array([sample.length for sample in longest_first]), max_tokens, PASS)
    return [micro_batch(longest_first[first:stop], device) for first, stop in pairwise(bounds)]
