"""Base class of filters that leave parts of an optimiser step out of its gradient."""

from __future__ import annotations

from collections.abc import Callable

from gvm_stream.learner.variance.gradient_noise import GradientNoise


class GradientFilter:
    """Gradient filter, called after each part of a step has been accumulated. This base class leaves nothing out."""

    def __init__(self, noise: GradientNoise | None) -> None:
        """`noise` measures all parts, also those that are left out."""
        self._noise = noise
        self.left_out: list[bool] = []
        """For each part, whether it was left out."""
        self.proceed: Callable[[], None] = lambda: None
        """`Ranks.proceed`, which a filter calls before a collective operation."""

    def part(self, share: float, tokens: int, shadow: bool = False) -> None:
        """Keep or leave out the part that has been added last. The arguments are those of `GradientNoise.part`."""
        if self._noise:
            self._noise.part(share, tokens, shadow)
        self.left_out.append(False)

    def finish(self) -> None:
        """Prepare the gradient for the step, after the last part."""
