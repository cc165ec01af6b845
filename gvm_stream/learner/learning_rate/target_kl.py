"""The KL divergence that one update should have, given the length of the run and of its responses, and the lag.

Updates are mostly noise, so the KL of a run grows with their number, and the target gives every run the same total. It
does not depend on the entropy, most of which has no bearing on the reward in real text. A larger model has room for
more noise beside what it learns, so its total is larger.
"""

from __future__ import annotations

import math
from typing import NamedTuple

from gvm_stream.config import LearnerSection

RUN_KL = 0.12
"""Sum of the targets of a run in nats per token, times the square root of the length of a response."""
SMALL_MODEL, LARGE_MODEL = 150e3, 135e6
"""Numbers of parameters between which that sum grows with their square root. These sizes have been tested."""
SHORTEST_RUN, LONGEST_CLIPPED_RUN, LONGEST_RUN = 1280, 6400, 20_000
"""Bounds on the number of rollouts that a run counts as. The second is for a decaying rate under `ppo_clip`, whose
trust region tolerates larger updates."""
TOKEN_KL, RESPONSE_KL = 0.02, 1.0
"""KL to the sampler that is allowed, in nats: per token, or per response if that is more. The first is half the square
of PPO's clip range."""
TYPICAL_SHARE = 0.5
"""Share of that KL that a typical batch may have. Single batches have heavy tails."""


def drift(steps: float, momentum: float) -> float:
    """Return the KL after so many optimiser steps over that of one, if gradients are mostly noise. Momentum correlates
    successive updates, so 32 steps of AdamW move about 430 times as far as one."""
    return (steps * (1 - momentum**2) - 2 * momentum * (1 - math.pow(momentum, steps))) / (1 - momentum) ** 2


def warm_up(learner: LearnerSection, step: int) -> float:
    """Return the size of AdamW's later updates over that of optimiser step `step`, at equal rates. Its momentum has
    averaged fewer gradients so far, and cancels less of their noise."""
    remainder = learner.betas[0] ** (step + 1) if learner.optimizer in ("adamw", "adamw_8bit") else 0
    return math.sqrt((1 - remainder) / (1 + remainder))


class BatchShape(NamedTuple):
    learner: LearnerSection
    rollouts: int
    tokens: float
    """Mean length of a response."""
    updates: int
    """Number of optimiser steps that are made, after any merging of mini-batches."""
    batches: int
    """Length of the run, as far as it is known."""
    max_lag: int
    parameters: int

    @property
    def allowed_kl(self) -> float:
        """KL to the sampler that is allowed, in nats per token."""
        return max(TOKEN_KL, RESPONSE_KL / self.tokens)

    @property
    def target_kl(self) -> float:
        """KL of one update, in nats per token."""
        return min(self.kl_for_run, self.kl_for_lag)

    def within_lag(self) -> BatchShape:
        """Return the batch with the most updates at which the lag does not lower the target, or with one. For the same
        KL to the sampler, fewer updates make more progress, because their momentum averages over more rollouts."""
        fewer = (self._replace(updates=updates) for updates in range(self.updates, 0, -1))
        return next(one for one in fewer if one.updates == 1 or one.kl_for_run <= one.kl_for_lag)

    @property
    def kl_for_run(self) -> float:
        """KL of one update that gives the run its total. A rate that does not decay is one for a long run."""
        updates = self.run_updates(LONGEST_RUN if self.learner.schedule == "constant" else SHORTEST_RUN)
        size = min(max(self.parameters, SMALL_MODEL), LARGE_MODEL) / SMALL_MODEL
        return RUN_KL * math.sqrt(size) / updates / math.sqrt(self.tokens)

    @property
    def kl_for_lag(self) -> float:
        """KL of one update at which the policy stays near its sampler."""
        return TYPICAL_SHARE * self.allowed_kl / self.lag_drift(self.max_lag)

    def run_updates(self, shortest: int) -> float:
        """Return the number of updates that the run counts as, if it has at least `shortest` rollouts."""
        clipped = self.learner.loss == "ppo_clip" and self.learner.schedule != "constant"
        total = min(max(self.rollouts * self.batches, shortest), LONGEST_CLIPPED_RUN if clipped else LONGEST_RUN)
        return total / self.rollouts * self.updates

    def lag_steps(self, lag: int) -> float:
        """Return the mean number of optimiser steps between sampling and training, for a batch of this lag."""
        return max(1.0, (lag + 0.5) * self.updates - 0.5)

    def lag_drift(self, lag: int) -> float:
        """Return the KL to the sampler over that of one update, for a batch of this lag."""
        learner = self.learner
        return drift(self.lag_steps(lag), learner.muon_momentum if learner.optimizer == "muon" else learner.betas[0])
