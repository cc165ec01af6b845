"""The warning about a given learning rate that can wreck the model. The rate itself is never changed.

It is more lenient than the target of a measured rate: a run's updates may add up to a share of the policy's entropy.
"""

from __future__ import annotations

import math
from statistics import fmean, geometric_mean

import msgspec

from gvm_stream.config import LearnerSection
from gvm_stream.learner.learning_rate.lr_bounds import RateBounds
from gvm_stream.learner.learning_rate.measured_lr import FAR, MIN_ENTROPY, WINDOW, Movement
from gvm_stream.learner.learning_rate.target_kl import BatchShape

TOTAL_SHARE, MAX_SHARE = 0.15, 0.01
"""Tolerated KL of all updates of a run, and of a single one, over the entropy."""
SHORTEST_RUN = 3200
"""Number of rollouts that a run counts as at least, because a short run is often the trial of a long one."""
TOO_HIGH = 4.0
"""Rate over the tolerated one from which it is warned of."""
TOO_FAR, TESTED_LAG = 5.0, 2
"""KL to the sampler over the allowed one that is warned of, and the lag up to which it is not predicted."""
SATURATED, LARGE_MISMATCH = 2.0, 1.0
"""KL of an update that a higher rate hardly raises, and mismatch of a wrecked policy, in nats per token."""
FOR_LAG = "the learning rate is too high for the lag"


class WarningState(msgspec.Struct):
    entropies: list[float] = []
    """Entropies of the first measurements."""
    unit_rates: list[float] = []
    """Rates at which the KL would equal the entropy: by the first measurements, and later by the last two."""
    saturated: bool = False
    engine_kl: float = math.inf
    """Least KL of a batch to its sampler, which counts as the engine's numerical error."""
    sampler_kl: float = 0.0
    """KL of the last batch to its sampler."""
    max_lag: int = 0
    warning: str = ""


class RateWarning:
    def __init__(self, learner: LearnerSection) -> None:
        self._learner, self._lr, self.state = learner, learner.base_lr, WarningState()
        self._last_kl = 0.0

    def begin_batch(self, batch: BatchShape, bounds: RateBounds) -> None:
        """After a resume with another lag, the rate is judged again."""
        state, self._batch, self._bounds = self.state, batch, bounds
        self._share = min(MAX_SHARE, TOTAL_SHARE / batch.run_updates(SHORTEST_RUN))
        if state.max_lag != batch.max_lag:
            state.max_lag, state.warning = batch.max_lag, "" if state.warning.startswith(FOR_LAG) else state.warning
            self._judge(0.0)

    def observe(self, moved: Movement, rate: float, mismatch: float) -> None:
        """Take the movement of an update with this rate. `mismatch` is the greatest of a batch so far."""
        state, is_new = self.state, len(self.state.entropies) < WINDOW
        entropy = max(MIN_ENTROPY, moved.entropy) if is_new else fmean(state.entropies)
        kl = moved.kl if math.isfinite(moved.kl) else entropy
        self._last_kl = kl = kl * (1 + kl / entropy)  # beyond the entropy, a KL grows with the rate, not its square
        state.entropies = [*state.entropies, entropy][:WINDOW]
        state.saturated |= not moved.kl < SATURATED
        if kl <= moved.error:
            return
        state.unit_rates = [*state.unit_rates, rate * math.sqrt(entropy / kl)][0 if is_new else -2 :]
        if is_new:
            self._judge(mismatch)
        elif self._lr > 2 * TOO_HIGH * self._tolerated(max(state.unit_rates)):  # single ones have heavy tails
            self._warn(self._tolerated(geometric_mean(state.unit_rates)))

    def saw_sampler_kl(self, kl: float) -> None:
        """Warn after two batches in a row that are too far from their sampler, if updates can have caused that."""
        state, batch = self.state, self._batch
        kl, state.sampler_kl, state.engine_kl = min(kl, state.sampler_kl), kl, min(state.engine_kl, kl)
        aligned = self._last_kl * (2 * batch.lag_steps(batch.max_lag)) ** 2  # with a margin, as one is measured
        if kl - 2 * state.engine_kl > TOO_FAR * batch.allowed_kl and kl - state.engine_kl <= aligned:
            self._warn(self._lr * math.sqrt(batch.allowed_kl / kl), for_lag=batch.max_lag > 1)

    def _tolerated(self, unit_rate: float) -> float:
        batch = self._batch
        added = batch.lag_drift(batch.max_lag) - batch.lag_drift(TESTED_LAG)
        for_lag = batch.allowed_kl / added / fmean(self.state.entropies) if added > 0 else math.inf
        return unit_rate * math.sqrt(min(self._share, for_lag))

    def _judge(self, mismatch: float) -> None:
        """The fewer measurements there are, the more the rate must exceed their mean. After a large mismatch, the
        worst one counts, because a policy that is already wrecked moves less."""
        state, batch = self.state, self._batch
        if not (count := len(state.unit_rates)):
            return
        rate, unit_rate = self._lr / 2 ** (1 / count - 1 / WINDOW), geometric_mean(state.unit_rates)
        without_lag, tolerated = unit_rate * math.sqrt(self._share), self._tolerated(unit_rate)
        sampler_kl = batch.lag_drift(batch.max_lag) * fmean(state.entropies) * (rate / unit_rate) ** 2
        if mismatch > LARGE_MISMATCH:
            self._warn(self._tolerated(min(state.unit_rates)))
        elif rate > TOO_HIGH * without_lag:
            self._warn(tolerated)
        elif tolerated < without_lag and sampler_kl > TOO_FAR / 2 * batch.allowed_kl:
            self._warn(tolerated, for_lag=True)

    def _warn(self, fitting: float, *, for_lag: bool = False) -> None:
        """The advice is no lower than published rates, and a rate close to them gets no warning."""
        state, learner, low = self.state, self._learner, self._bounds.low
        if state.warning or self._lr <= FAR * (low if for_lag else max(fitting, low)):
            return
        fitting = min(max(fitting, low), self._bounds.advice if state.saturated else math.inf)
        rates = {"lr": self._lr} | ({"muon_lr": learner.muon_lr} if learner.optimizer == "muon" else {})
        given = " and ".join(f"learner.{key} = {rate:g}" for key, rate in rates.items())
        advised = " and ".join(f"{rate * fitting / self._lr:.1g}" for rate in rates.values())
        problem = f"the learning rate is too high: with {given}, updates move the policy far more than they should"
        if for_lag:
            problem = (
                f"{FOR_LAG}: with {given} and allocation.max_lag = {state.max_lag}, the policy gets too far from the "
                "one that sampled its rollouts"
            )
        state.warning = (
            f"{problem}, which can wreck the model; {'a lower lag or ' * for_lag}about {advised} would do, and "
            'learner.lr = "auto" measures the rate'
        )
