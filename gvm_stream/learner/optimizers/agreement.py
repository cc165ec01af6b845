"""Gradient agreement filtering (GAF, arXiv 2412.18052): what points away from the rest of the gradient is left out.

The units are the parts of `gradient_noise.random_parts`, whole prompt groups dealt at random. All of them estimate the
same direction. Micro-batches would not: they have rows of similar length, and parts of groups.
"""

from __future__ import annotations

from collections.abc import Iterable

import torch
from torch import Tensor, distributed
from torch.distributed.tensor import DTensor

from gvm_stream.learner.optimizers.filter import GradientFilter
from gvm_stream.learner.variance.gradient_noise import GradientNoise, local_part


class GradientAgreement(GradientFilter):
    """Takes a part out of the gradient if its cosine distance from the sum of earlier parts exceeds `max_distance`.
    Call `part` after the backward passes of each part and `finish` at the end. A second gradient is kept meanwhile.

    The paper takes the mean of the running gradient and each new one, so that the last parts count most. Here every
    part counts by its share, as without the filter.
    """

    def __init__(self, parameters: Iterable[Tensor], max_distance: float, noise: GradientNoise | None) -> None:
        super().__init__(noise)
        self._parameters, self._max_distance = [p for p in parameters if p.requires_grad], max_distance
        self._running: list[Tensor | None] = [None] * len(self._parameters)
        self._share = 0.0
        self._agreeing = 0
        """Number of parts that are in the gradient and are not zero."""

    @torch.no_grad()
    def part(self, share: float, tokens: int, shadow: bool = False) -> None:
        super().part(share, tokens, shadow)
        product, before, new = self._products()
        # A gradient that is not finite stays, so that the step is skipped because of it.
        agrees = not before or not new or not 1 - product / (before * new) ** 0.5 > self._max_distance
        self.left_out[-1] = not agrees
        if agrees:
            self._share += share
            self._agreeing += new > 0
        elif self._noise:
            self._noise.taken_out()
        for i, parameter in enumerate(self._parameters):
            if parameter.grad is not None:
                gradient, running = local_part(parameter.grad), self._running[i]
                if not agrees:
                    gradient.copy_(running) if running is not None else gradient.zero_()
                elif running is None:
                    self._running[i] = gradient.clone()
                else:
                    running.copy_(gradient)

    @torch.no_grad()
    def finish(self) -> None:
        """Divide the gradient by the share of the parts in it. If no part agrees with the first one, the gradient is
        set to zero, as the paper makes no step then."""
        if any(self.left_out):
            factor = 1 / self._share if self._agreeing > 1 else 0.0
            for parameter in self._parameters:
                if parameter.grad is not None:
                    parameter.grad.mul_(factor)

    def _products(self) -> tuple[float, float, float]:
        """Return the inner product of the new part with the gradient before it, and the squared norms of both."""
        sums = torch.zeros(3, dtype=torch.float64, device=self._parameters[0].device)
        for parameter, running in zip(self._parameters, self._running, strict=True):
            if parameter.grad is not None:
                gradient = local_part(parameter.grad)
                before = torch.zeros_like(gradient) if running is None else running
                new = gradient - before
                sums += torch.stack([(new * before).sum(), (before**2).sum(), (new**2).sum()])
        if isinstance(self._parameters[0], DTensor):
            self.proceed()
            distributed.all_reduce(sums)
        product, squares, new_squares = sums.tolist()
        return product, squares, new_squares
