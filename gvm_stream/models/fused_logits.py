"""The two steps of `plain_logits.py` as Triton kernels, which read each logit once and compute in float32.

One program takes one row. Sizes are arguments, so a kernel is compiled for each type of logits and not for each shape.
The forward kernel is the online softmax of Milakov and Gimelshein (arXiv 1805.02867), with one more sum for entropies.
"""

from __future__ import annotations

import torch
import triton  # type: ignore[import-untyped]
import triton.language as tl  # type: ignore[import-untyped]
from torch import Tensor

from gvm_stream.models.plain_logits import Scaling, SlopeTerms

BLOCK = tl.constexpr(4096)
"""Number of logits that a program has at a time."""
WARPS = 8
LOWEST = tl.constexpr(-1e30)
"""Stands for the logits beyond the end of a row. Unlike -inf, it gives 0 when multiplied with a probability of 0."""


def scores(logits: Tensor, tokens: Tensor, scaling: Scaling) -> tuple[Tensor, Tensor]:
    logprobs = tokens.new_empty(tokens.shape, dtype=torch.float32)
    entropies = tokens.new_empty(len(tokens), dtype=torch.float32)
    with torch.cuda.device_of(logits):  # type: ignore[no-untyped-call]
        scores_kernel[(len(logits),)](
            logits,
            tokens.contiguous(),
            logprobs,
            entropies,
            width=logits.shape[1],
            asked=tokens.shape[1],
            coldness=1 / scaling.temperature,
            softcap=float(scaling.softcap),
            num_warps=WARPS,
        )
    return logprobs, entropies


def to_slopes(logits: Tensor, terms: SlopeTerms, scaling: Scaling) -> None:
    tilts = torch.zeros_like(terms.offsets) if terms.tilts is None else terms.tilts
    with torch.cuda.device_of(logits):  # type: ignore[no-untyped-call]
        slopes_kernel[(len(logits),)](
            logits,
            torch.cat([terms.offsets, tilts, terms.log_sums], 1),
            width=logits.shape[1],
            coldness=1 / scaling.temperature,
            softcap=float(scaling.softcap),
            num_warps=WARPS,
        )


@triton.jit  # type: ignore[untyped-decorator]
def _capped(logits: tl.tensor, softcap: tl.tensor) -> tl.tensor:
    values = logits.to(tl.float32)
    if softcap > 0:
        values = softcap * (2 * tl.sigmoid(2 * values / softcap) - 1)  # tanh, which Triton's language lacks
    return values


@triton.jit(do_not_specialize=["tokens", "asked"])  # type: ignore[untyped-decorator]
def scores_kernel(
    logits: tl.tensor,
    tokens: tl.tensor,
    logprobs: tl.tensor,
    entropies: tl.tensor,
    width: tl.tensor,
    asked: tl.tensor,
    coldness: tl.tensor,
    softcap: tl.tensor,
) -> None:
    """`asked` is the number of tokens of a row, and `coldness` the inverse of the temperature."""
    row = tl.program_id(0).to(tl.int64)
    largest = tl.full((), LOWEST, tl.float32)
    total = tl.zeros((), tl.float32)  # of exp(value - largest)
    weighted = tl.zeros((), tl.float32)  # of exp(value - largest) * (value - largest)
    for first in range(0, width, BLOCK):
        columns = first + tl.arange(0, BLOCK)
        found = tl.load(logits + row * width + columns, mask=columns < width, other=0.0)
        values = tl.where(columns < width, _capped(found, softcap) * coldness, LOWEST)
        raised = tl.maximum(largest, tl.max(values))
        shift = largest - raised
        powers = tl.exp(values - raised)
        weighted = tl.exp(shift) * (weighted + shift * total) + tl.sum(powers * (values - raised))
        total = tl.exp(shift) * total + tl.sum(powers)
        largest = raised
    tl.store(entropies + row, tl.log(total) - weighted / total)
    for first in range(0, asked, BLOCK):
        places = first + tl.arange(0, BLOCK)
        ids = tl.load(tokens + row * asked + places, mask=places < asked, other=0)
        found = tl.load(logits + row * width + ids, mask=places < asked, other=0.0)
        values = _capped(found, softcap) * coldness
        tl.store(logprobs + row * asked + places, values - largest - tl.log(total), mask=places < asked)


@triton.jit  # type: ignore[untyped-decorator]
def slopes_kernel(
    logits: tl.tensor, terms: tl.tensor, width: tl.tensor, coldness: tl.tensor, softcap: tl.tensor
) -> None:
    """`terms` [N, 3] are the fields of `SlopeTerms`."""
    row = tl.program_id(0).to(tl.int64)
    offset = tl.load(terms + 3 * row)
    tilt = tl.load(terms + 3 * row + 1)
    log_sum = tl.load(terms + 3 * row + 2)
    for first in range(0, width, BLOCK):
        columns = first + tl.arange(0, BLOCK)
        found = tl.load(logits + row * width + columns, mask=columns < width, other=0.0)
        values = _capped(found, softcap)
        logprobs = values * coldness - log_sum
        slopes = tl.exp(logprobs) * (offset + tilt * logprobs)
        if softcap > 0:
            slopes *= 1 - (values / softcap) * (values / softcap)
        tl.store(logits + row * width + columns, slopes.to(found.dtype), mask=columns < width)
