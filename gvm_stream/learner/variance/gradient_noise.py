"""Measurement of the noise in the gradient of a step, on the step itself.

The prompt groups of a step are divided at random into parts of whole groups. Coefficients are normalised over the whole
step, so the gradients g_k of the parts add up to the gradient g of the step. Groups are independent. If w_k is the
share of the prompts' weight in part k, all parts estimate the same direction: E g_k = w_k E g. Noise does not
contribute to the expected inner product of different parts. Therefore

    ||E g||^2  is estimated by  signal   = (||g||^2 - sum_k ||g_k||^2) / (1 - sum_k w_k^2)
    tr Cov(g)  is estimated by  variance = ||g||^2 - signal

Both estimates are unbiased, whatever the sizes of the parts. For K equal parts the variance is K/(K-1) sum_k
||g_k - g/K||^2. It includes the noise from the choice of prompts. As an estimate for the given prompts, with only the
rollouts drawn again, it is too high by the spread of the prompts' own gradients: for B groups of equal weight by
B/(B-1) times the sum of the squared distances of their expected gradients from the mean of these gradients. Quantities
that advantages or coefficients take from the whole batch (whitening, the number of tokens) are treated as constants.

Norms are computed from a sketch: the gradient is cut into runs of BUCKETS coordinates, which are added up with random
signs that are the same for every part (CountSketch, Charikar, Chen and Farach-Colton 2002). The sketch is linear, so
the sketch of a part is the sketch of the accumulated gradient after its backward pass minus the one before. No second
gradient has to be kept.
"""

from __future__ import annotations

import math
import random
from collections.abc import Iterable, Iterator, Sequence
from typing import Protocol

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor, distributed
from torch.distributed.tensor import DTensor

from gvm_stream.allocator.arrays import Floats
from gvm_stream.stream.protocol.messages import NoiseStats

PARTS = 16
"""Approximate number of parts. It gives a relative standard error of sqrt(2 / 15) = 37 % if all noise is in one
direction, and less if it is in many."""
BUCKETS = 1 << 14
"""Number of buckets of the sketch. The relative standard deviation of a squared norm is about sqrt(2 / BUCKETS) = 1 %,
and 0 for models with fewer parameters than buckets."""
CHUNK, GPU_CHUNK = 1 << 20, 1 << 23
"""Number of coordinates that are sketched at a time, on a CPU and on a GPU."""


def random_parts(shadow: Sequence[bool], seed: int, wanted: int = 0) -> list[list[int]]:
    """Divide the groups of a step into about `wanted` parts, or PARTS, given as lists of indices. Shadow-uniform
    groups, which were allocated uniformly whatever the policy says, get their own parts.

    `shadow` says for every group whether it is shadow-uniform. Groups without signal belong to parts as well, because
    their gradient of 0 is an estimate like any other.
    """
    rng = random.Random(seed)
    parts = []
    for kind in (False, True):
        members = [i for i, is_shadow in enumerate(shadow) if is_shadow == kind]
        rng.shuffle(members)
        count = min(len(members), max(1, round((wanted or PARTS) * len(members) / len(shadow))))
        parts += [members[k::count] for k in range(count)]
    return parts


class PartObserver(Protocol):
    """Observer that is called after each part of a step has been added to the gradient."""

    def part(self, share: float, tokens: int, shadow: bool = False) -> None: ...


class GradientSketch:
    """Sketches the gradient that is in the parameters. A sharded one is sketched shard by shard."""

    def __init__(self, parameters: Iterable[Tensor], seed: int) -> None:
        self._parameters = [p for p in parameters if p.requires_grad]
        self.device = self._parameters[0].device
        self._sharded = isinstance(self._parameters[0], DTensor)
        self._seed = seed
        self._chunk = CHUNK if self.device.type == "cpu" else GPU_CHUNK
        count = 2 * min(self._chunk, sum(parameter.numel() for parameter in self._parameters))
        self._signs = _signs(count, torch.Generator(self.device).manual_seed(seed)).float()
        """Random signs of the sketch. Each chunk reads them from a random offset, and has a random sign of its own."""

    @torch.no_grad()
    def __call__(self) -> Tensor:
        """Return the sketch [BUCKETS] of the gradient, as if all parameters were one vector."""
        rng = random.Random(self._seed)
        sketch = torch.zeros(BUCKETS, device=self.device)
        first = 0
        for chunk in self._chunks():
            offset, sign = rng.randrange(len(self._signs) - len(chunk) + 1), rng.choice((-1, 1))
            signed = chunk * self._signs[offset : offset + len(chunk)]
            if rest := -len(chunk) % BUCKETS:
                signed = torch.nn.functional.pad(signed, (0, rest))
            sketch.add_(signed.view(-1, BUCKETS).sum(0).roll(first % BUCKETS), alpha=sign)
            first += len(chunk)
        return sketch

    def _chunks(self) -> Iterator[Tensor]:
        """Yield the gradient in chunks. Small tensors are joined, since each operation has a fixed cost."""
        joined, size = list[Tensor](), 0
        for parameter in self._parameters:
            own, gradient = local_part(parameter), parameter.grad
            flat = own.new_zeros(1).expand(own.numel()) if gradient is None else local_part(gradient).flatten()
            for part in torch.split(flat, self._chunk) if len(flat) > self._chunk else [flat]:
                if size + len(part) > self._chunk:
                    yield torch.cat(joined) if len(joined) > 1 else joined[0]
                    joined, size = [], 0
                joined.append(part)
                size += len(part)
        yield torch.cat(joined)

    def products(self, sketches: list[Tensor]) -> Floats:
        """Return the inner products [K, K] of the gradients with these sketches. All ranks must call it."""
        stacked = torch.stack(sketches).double()
        products = stacked @ stacked.T
        if self._sharded:
            distributed.all_reduce(products)
        return products.cpu().numpy()


class GradientNoise:
    """Measures the noise of one step. Call `part` after the backward passes of each part and `result` at the end:

        noise = GradientNoise(parameters, seed=step)
        for part in random_parts([g.shadow for g in groups], seed=step):
            ...                                     # forward and backward passes of the part's groups
            noise.part(share, tokens, shadow)
        noise.result()

    Gradients must be zero (or None) at the beginning, accumulate in `.grad`, and not be changed in between. Sharded
    gradients (FSDP2) are measured shard by shard. All ranks must then make the same calls, with the figures of the
    whole part.

    Every part costs a pass over the gradient (about 1 ns per parameter on one core of a CPU) and BUCKETS numbers.
    """

    def __init__(self, parameters: Iterable[Tensor], seed: int, loss_scale: float = 1.0) -> None:
        """The parameters accumulate `loss_scale` times the gradient."""
        self._sketch, self._loss_scale = GradientSketch(parameters, seed), loss_scale
        self._gradients: list[Tensor] = []
        """Sketches of the parts."""
        self._before = self._now = torch.zeros(BUCKETS, device=self._sketch.device)
        """Sketches of the accumulated gradient before the last part and after it."""
        self._parts: list[tuple[float, int, bool]] = []

    def part(self, share: float, tokens: int, shadow: bool = False) -> None:
        """Record that a part has been added to the gradient. `share` is its share of the weight of all prompts in the
        step, `tokens` is the number of tokens generated for it, and `shadow` says whether its groups are
        shadow-uniform."""
        self._before, self._now = self._now, self._sketch() / self._loss_scale
        self._gradients.append(self._now.double() - self._before.double())
        self._parts.append((share, tokens, shadow))

    def taken_out(self) -> None:
        """Go on from the gradient before the last part, to which it has been set back. The part stays measured."""
        self._now = self._before

    def result(self) -> NoiseStats:
        """Return the noise of the step. Raise ValueError if there were fewer than three parts."""
        count = len(self._parts)
        if count < 3:
            raise ValueError(f"{count} parts say nothing about the noise of a gradient, expected at least 3")
        inner = self._sketch.products(self._gradients)
        shares, tokens, shadow = (np.array(column) for column in zip(*self._parts, strict=True))
        squares, total, concentration = inner.diagonal(), inner.sum(), (shares**2).sum()
        variance = _variance(squares.sum(), total, concentration)
        signal = total - variance
        # Jackknife: the variance without each of the parts. Divided by `rest`, it estimates that of the whole step.
        rest = 1 - shares
        without = _variance(
            squares.sum() - squares, total - 2 * inner.sum(1) + squares, (concentration - shares**2) / rest**2
        )

        def variance_tokens(kind: npt.NDArray[np.bool_]) -> float | None:
            if not kind.any():
                return None
            noise = (squares - shares**2 * signal)[kind].sum()
            return float(noise / shares[kind].sum() ** 2 * tokens[kind].sum())

        return NoiseStats(
            variance=float(variance),
            standard_error=float((without / rest).std() * math.sqrt(count - 1)),
            signal=float(signal),
            tokens=int(tokens.sum()),
            allocated=variance_tokens(~shadow),
            shadow=variance_tokens(shadow),
        )


def _variance(squares: Floats, total: Floats, concentration: Floats) -> Floats:
    """Return the variance from sum ||g_k||^2, ||g||^2 and sum w_k^2 of parts whose shares add up to 1."""
    return (squares - concentration * total) / (1 - concentration)


def local_part(tensor: Tensor) -> Tensor:
    """Return what this rank has of a tensor that may be divided among the ranks."""
    return tensor.to_local() if isinstance(tensor, DTensor) else tensor


def _signs(count: int, generator: torch.Generator) -> Tensor:
    """Return int8 [count] of -1 and 1. Each byte of a random integer gives one of them."""
    words = torch.empty(-(-count // 8), dtype=torch.int64, device=generator.device)
    return words.random_(-(2**63), None, generator=generator).view(torch.int8)[:count] >> 7 | 1
