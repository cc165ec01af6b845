"""Squared norms of the gradients grad log pi(y) of rollouts, where log pi(y) is summed over the tokens, not averaged.

For the weight W of the lm_head the gradient is a sum of outer products, sum_t delta_t h_t^T, where h_t is the hidden
state that predicts token y_t, and delta_t = (e(y_t) - pi_t) / temperature. A forward pass is therefore enough. The
gradient itself is never built, because the squared norm can be computed in Gram form (ghost norms: Goodfellow, arXiv
1510.01799; Li et al., arXiv 2110.05679):

    squared norm = sum over t, s of (delta_t . delta_s) (h_t . h_s)

If the embedding is tied to the lm_head, the squared norm covers only the lm_head's part. pi is softmax(W h /
temperature). With a soft cap on the logits, delta_t is multiplied by the slope of the cap.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal

import torch
from torch import Tensor

from gvm_stream.models.lm_head import capped
from gvm_stream.models.truncated_sampling import restricted

TILE = 1 << 24
"""Maximum number of logits at a time: 64 MiB of float32, and as much again while they become probabilities."""
BUCKETS = 512
"""Number of buckets of the sketch. The relative standard deviation of a squared norm is at most sqrt(2 / BUCKETS) = 6
%, and far less for gradients of full rank. The squared norms of rollouts of one prompt differ by several times that."""
FOLDING = 100
"""Number of multiply-adds of a matrix product that take as long as adding one probability to its bucket; 60 to 110 on
CPUs."""


@torch.no_grad()
def lm_head_grad_sq_norms(
    hidden: Tensor,
    weight: Tensor,
    tokens: Tensor,
    lengths: Sequence[int],
    *,
    temperature: float = 1.0,
    seed: int = 0,
    method: Literal["exact", "sketch"] | None = None,
    softcap: float = 0.0,
    kept: Tensor | None = None,
) -> Tensor:
    """Return the squared norms of R rollouts in the weight of the lm_head, float32 [R].

    `hidden` [N, d] are the inputs of the lm_head from which the N response tokens were predicted. `tokens`, int64 [N],
    are these tokens, one rollout after the other. `lengths` [R] are the lengths of the responses and add up to N.
    `weight` is [V, d]. Logits are computed in the type of autocast if it is on, and otherwise in that of `hidden`;
    everything after them is in float32. With `kept` (`models.truncated_sampling`), pi is normalised over these tokens.

    The method `exact` goes over the vocabulary in tiles, twice if there are several. The method `sketch` adds up the
    vocabulary in BUCKETS buckets with random signs drawn from `seed` (CountSketch, Charikar, Chen and Farach-Colton
    2002). It gives an unbiased estimate and computes the logits once. By default the method with fewer multiply-adds is
    taken (`cheaper`).
    """
    if method is None:
        method = cheaper(lengths, *weight.shape)
    device = hidden.device.type
    dtype = torch.get_autocast_dtype(device) if torch.is_autocast_enabled(device) else hidden.dtype
    hidden, weight = hidden.to(dtype), weight.to(dtype)
    with torch.autocast(device, enabled=False):
        if method == "exact":
            return _exact(hidden, weight, tokens, lengths, temperature, softcap, kept)
        return _sketched(hidden, weight, tokens, lengths, temperature, softcap, seed, kept)


def cheaper(lengths: Sequence[int], vocabulary: int, width: int) -> Literal["exact", "sketch"]:
    """Return the method with fewer multiply-adds beyond one computation of the logits; V = `vocabulary`, d = `width`.

    For a response of T tokens, the exact method takes T min(T (V + d), V d), and T V d more if the logits have to be
    computed twice. A sketch of B buckets takes T (FOLDING V + min(T (B + d), B d)).
    """
    total = sum(lengths)
    exact = sum(_products(t, vocabulary, width) for t in lengths)
    if total * vocabulary > TILE:
        exact += total * vocabulary * width
    sketch = FOLDING * total * vocabulary + sum(_products(t, BUCKETS, width) for t in lengths)
    return "exact" if exact <= sketch else "sketch"


def _exact(
    hidden: Tensor,
    weight: Tensor,
    tokens: Tensor,
    lengths: Sequence[int],
    temperature: float,
    softcap: float,
    kept: Tensor | None,
) -> Tensor:
    n, vocabulary = len(tokens), len(weight)
    width = max(1, TILE // n)
    tiles = torch.split(weight, width)
    states = torch.split(hidden.float(), list(lengths))

    def logits(tile: Tensor) -> Tensor:
        return capped((hidden @ tile.T).float(), softcap).div_(temperature)

    log_sum = hidden.new_full((n,), -torch.inf, dtype=torch.float32)
    for first, tile in zip(range(0, vocabulary, width), tiles, strict=True):
        values = logits(tile)
        log_sum = torch.logaddexp(log_sum, restricted(values, kept, first).logsumexp(-1))
    grad_sq_norms = hidden.new_zeros(len(lengths), dtype=torch.float32)
    positions = torch.arange(n, device=hidden.device)
    for first, tile in zip(range(0, vocabulary, width), tiles, strict=True):
        if len(tiles) > 1:
            values = logits(tile)
        slopes = 1 - (values * (temperature / softcap)).square() if softcap else None
        scores = restricted(values, kept, first).sub_(log_sum[:, None]).exp_().neg_()
        column = tokens - first
        scores[positions, column.clamp(0, len(tile) - 1)] += (column >= 0) & (column < len(tile))
        if slopes is not None:
            scores *= slopes
        grad_sq_norms += _squared_norms(torch.split(scores, list(lengths)), states)
    return grad_sq_norms / temperature**2


def _sketched(
    hidden: Tensor,
    weight: Tensor,
    tokens: Tensor,
    lengths: Sequence[int],
    temperature: float,
    softcap: float,
    seed: int,
    kept: Tensor | None,
) -> Tensor:
    n, vocabulary = len(tokens), len(weight)
    # Drawn on the CPU, so that the numbers are the same for every device.
    generator = torch.Generator().manual_seed(seed)
    bucket = (torch.randperm(vocabulary, generator=generator) % BUCKETS).to(hidden.device)
    sign = (torch.randint(0, 2, (vocabulary,), generator=generator) * 2.0 - 1).to(hidden.device)
    scores = hidden.new_zeros((n, BUCKETS), dtype=torch.float32)
    rows = max(1, TILE // vocabulary)
    for first in range(0, n, rows):
        states, sampled, part = (whole[first : first + rows] for whole in (hidden, tokens, scores))
        logits = capped((states @ weight.T).float(), softcap).div_(temperature)
        errors = restricted(logits, None if kept is None else kept[first : first + rows]).softmax(-1)
        errors.scatter_add_(1, sampled[:, None], logits.new_full((len(sampled), 1), -1.0))
        if softcap:
            errors *= 1 - logits.mul_(temperature / softcap).square_()
        part.index_add_(1, bucket, errors.mul_(sign), alpha=-1)
    norms = _squared_norms(torch.split(scores, list(lengths)), torch.split(hidden.float(), list(lengths)))
    return norms / temperature**2


def _squared_norms(scores: Sequence[Tensor], states: Sequence[Tensor]) -> Tensor:
    """Return ||s^T h||^2 [R] of the pairs s [T, w] and h [T, d], in Gram form where that takes fewer multiply-adds."""
    norms = []
    for s, h in zip(scores, states, strict=True):
        (t, w), d = s.shape, h.shape[1]
        norms.append(((s @ s.T) * (h @ h.T)).sum() if t * (w + d) < w * d else (s.T @ h).square().sum())
    return torch.stack(norms)


def _products(tokens: int, width: int, other: int) -> int:
    return tokens * min(tokens * (width + other), width * other)
