"""KL divergence between the policy that sampled a batch and the one that trains on it: its limit, and a watch on it.

Momentum correlates successive updates, so their KLs do not simply add up. On pure noise, 32 steps of AdamW move about
430 times as far in KL as one.
"""

from __future__ import annotations

import math
from typing import NamedTuple

import msgspec

from gvm_stream.config import LearnerSection

TOKEN_KL, RESPONSE_KL = 0.02, 1.0
"""KL to the sampler that is allowed, in nats: per token, or per response if that is more. The first is half the square
of PPO's clip range."""
PREDICTED_TOO_FAR, TOO_FAR = 2.5, 5.0
"""Multiples of the allowed KL from which the rate is too high: for the KL that typical updates predict, and for that of
a batch, which has heavy tails."""
TESTED_LAG = 2
"""Greatest lag, in batches, with which the target for one update was found."""
ALIGNED_MARGIN = 4.0
"""Margin on the greatest KL that updates can explain, because a single one is measured."""


def drift(steps: float, momentum: float) -> float:
    """Return the KL after so many optimiser steps over that of one, if gradients are mostly noise."""
    return (steps * (1 - momentum**2) - 2 * momentum * (1 - math.pow(momentum, steps))) / (1 - momentum) ** 2


class LagLimit(NamedTuple):
    max_lag: int = 0
    steps: float = 0.0
    """Mean number of optimiser steps between sampling and training, for a batch of the greatest lag."""
    drift: float = 0.0
    kl: float = math.inf
    """Allowed KL to the sampler, in nats per token."""
    update_kl: float = math.inf
    """Greatest KL of one update: that at which the lag beyond the tested one adds the allowed KL."""

    @classmethod
    def of(cls, learner: LearnerSection, max_lag: int, response_tokens: float) -> LagLimit:
        momentum = learner.muon_momentum if learner.optimizer == "muon" else learner.betas[0]
        steps, tested = ((lag + 0.5) * learner.mini_batches - 0.5 for lag in (max_lag, TESTED_LAG))
        kl, added = max(TOKEN_KL, RESPONSE_KL / response_tokens), drift(steps, momentum) - drift(tested, momentum)
        return cls(max_lag, steps, drift(steps, momentum), kl, kl / added if added > 0 else math.inf)


class SamplerWatch(msgspec.Struct):
    """Notices two batches in a row that are too far from their sampler. An engine's rounding looks the same, so the
    size of an update then decides."""

    of_engine: float = 0.0
    """The part of the KL that is not due to training."""
    far: list[float] = []
    """KL of the last batches, while it is too large."""
    pause: int = 0
    """Number of batches to come that were sampled before the last finding."""

    @property
    def is_due(self) -> bool:
        return len(self.far) >= 2

    def saw(self, kl: float, limit: LagLimit, *, first: bool) -> None:
        """Take the KL of a batch. The `first` one of a run has no lag."""
        self.of_engine, self.pause = kl if first else min(self.of_engine, kl), max(0, self.pause - 1)
        too_far = kl - 2 * self.of_engine > TOO_FAR * limit.kl and not self.pause
        self.far = [*self.far[-1:], kl] if too_far else []

    def caused_by(self, update_kl: float, limit: LagLimit) -> float:
        """Return the KL that was too large, if updates of this size can have caused it, and 0 otherwise."""
        if not self.is_due:
            return 0.0
        kl, self.far = min(self.far), []
        if ALIGNED_MARGIN * update_kl * limit.steps**2 < kl - self.of_engine:
            self.of_engine = kl
            return 0.0
        self.pause = limit.max_lag + 1
        return kl
