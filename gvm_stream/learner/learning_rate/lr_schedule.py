"""Learning rates: their schedule, and what scales them down at single steps."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from gvm_stream.config import Config, LearnerSection
from gvm_stream.learner.step.step_metrics import StepMetrics
from gvm_stream.stream.protocol.messages import NoiseStats

MEMORY = 0.9
"""Decay of the moving average of the gradient's measured signal."""
MIN_SCALE = 0.1
"""Smallest learning-rate factor that follows from these measurements, which have much noise and may even be
negative."""


class LearningRates:
    """The factor of all learning rates at each step: that of the schedule, times those that depend on the data.

    - `learner.ess_scaling`: VCPO, arXiv 2602.17616.
    - `learner.snr_scaling`: after OBLR-PO, arXiv 2511.23310, whose rate follows the signal-to-noise ratio of the
      gradient. Its exact rule is not used here, but the step that minimises the usual upper bound on the loss. For a
      loss of smoothness L, a step of size r along a gradient with the squared expectation `signal` and the variance
      `variance` changes the bound by -r signal + r^2 L / 2 (signal + variance), which is least for
      r = S / L with S = signal / (signal + variance). Both are averages over the measurements so far.
    """

    def __init__(self, config: Config) -> None:
        self._learner, self._planned = config.learner, config.run.steps
        self._steps = self._planned * config.learner.mini_batches
        self._position: float | None = None
        self._signal = self._total = 0.0

    def move_to(self, batches: float, of: int = 0) -> None:
        """Set the position in the schedule: the number of batches done, `of` a total (0: `run.steps`), skipped ones
        included."""
        mini_batches = self._learner.mini_batches
        self._position, self._steps = batches * mini_batches, (of or self._planned) * mini_batches

    def scale(self, step: int, metrics: StepMetrics) -> float:
        """Return the learning-rate factor at optimiser step `step`, whose mini-batch has these metrics."""
        scale = rate_scale(self._learner, step, self._steps, self._position)
        if self._learner.ess_scaling:
            scale *= min(1.0, metrics.effective_rollouts / self._learner.ess_scaling) ** 0.5
        if self._learner.snr_scaling and self._total > 0:
            scale *= min(1.0, max(MIN_SCALE, self._signal / self._total / self._learner.snr_scaling))
        return scale

    def measured(self, noise: NoiseStats) -> None:
        """Take a measurement of the gradient into account, from the next step on."""
        self._signal = MEMORY * self._signal + noise.signal
        self._total = MEMORY * self._total + noise.signal + noise.variance

    def state_dict(self) -> dict[str, Any]:
        return {"signal": self._signal, "signal_and_noise": self._total} if self._learner.snr_scaling else {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._signal, self._total = state.get("signal", 0.0), state.get("signal_and_noise", 0.0)


def rate_scale(learner: LearnerSection, step: int, steps: int, position: float | None = None) -> float:
    """Return the factor of the learning rates at optimiser step `step` of `steps`, counted from 0. It rises linearly in
    the warm-up, and then stays at 1 or decays to `min_lr_ratio` at the end. The warm-up counts the steps that were
    made; the decay goes by `position`, which counts skipped steps too, so that it ends where the run ends."""
    warmup = math.ceil(learner.warmup_steps * (steps if learner.warmup_steps < 1 else 1))
    rise = min(1.0, (step + 1) / max(1, warmup))
    done = min(1.0, max(0.0, (step if position is None else position) - warmup) / max(1, steps - warmup))
    decay = {"constant": 1.0, "linear": 1 - done, "cosine": (1 + math.cos(math.pi * done)) / 2}[learner.schedule]
    return rise * (decay + (1 - decay) * learner.min_lr_ratio)
