"""The peak learning rate: measured if `learner.lr = "auto"`, and otherwise checked.

    target  = 0.15 x entropy / number of updates of the run, in nats per token
    fitting = rate x sqrt(target / KL)

KL is that of one update at that rate, and grows with its square. Updates are mostly noise, so their KLs add up, and the
target gives every run the same total. The peak is the geometric mean of the first fitting rates. Later measurements
can only lower it, so a policy that has lost its entropy, and moves little, gets no higher rate.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Mapping
from statistics import fmean, geometric_mean
from typing import Any, NamedTuple

import msgspec

from gvm_stream.config import LearnerSection
from gvm_stream.learner.optimizers.lr_bounds import RateBounds

log = logging.getLogger(__name__)

TOTAL_SHARE, MAX_SHARE = 0.15, 0.01
"""Sum of the targets of a run, and greatest target, over the entropy."""
SHORTEST_RUN, SHORTEST_CHECKED_RUN, LONGEST_RUN = 1280, 3200, 20_000
"""Bounds on the number of rollouts that a run counts as. A given rate is checked as for a run of some length, because
a short run is often the trial of a long one."""
MIN_ENTROPY = 1e-3
"""Entropy in nats per token below which float32 could not measure the target."""
SATURATED = 2.0
"""KL in nats per token from which a higher rate hardly raises it."""
FIRST_MEASUREMENTS, EVERY = 5, 50
"""Number of measurements that set the peak, and number of batches between later ones."""
MIN_GROWTH, MAX_GROWTH = 4.0, 30.0
"""Bounds on the factor by which the peak rises after an update that was too small to measure."""
BRAKE, WARNING = 3.0, 4.0
"""Rate over the fitting rate from which a measured rate is lowered, and from which a given one is warned of."""
LARGE_MISMATCH = 1.0
"""Mismatch in nats per token from which the policy has clearly left its own samples behind."""


class Movement(NamedTuple):
    """KL divergence of one update and entropy of the policy on some responses, in nats per token."""

    kl: float
    """KL(before || after), without the part that rounding explains."""
    entropy: float
    """Entropy before the update."""
    error: float = 0.0
    """Largest `kl` that rounding alone might give; 0 in float32."""


def target_share(learner: LearnerSection, rollouts: float, batches: int) -> float:
    """Return target KL / entropy, for a run of so many `batches` with `rollouts` per update. A measured rate that
    does not decay is one for a long run."""
    shortest = SHORTEST_RUN if learner.schedule != "constant" else LONGEST_RUN
    shortest = shortest if learner.lr == "auto" else SHORTEST_CHECKED_RUN
    total = min(max(rollouts * learner.mini_batches * batches, shortest), LONGEST_RUN)
    return min(MAX_SHARE, TOTAL_SHARE * rollouts / total)


class _RateState(msgspec.Struct):
    setting: float | str
    """`learner.lr`. With another value, the rate is measured or checked afresh."""
    bounds: RateBounds | None = None
    share: float = MAX_SHARE
    growth: float = 1.0
    """Factor by which the rate has risen from its start while updates were too small to measure."""
    entropies: list[float] = []
    """Entropies of the first measurements."""
    unit_rates: list[float] = []
    """Rates at which the KL would equal the entropy, from those of them that could be told from rounding."""
    limit: float = math.inf
    """Rate to which the brake has lowered the peak."""
    suspect: float = 0.0
    """Fitting rate of the last update if that was far too large, until the next measurement; else 0."""
    mismatch: float = 0.0
    """Greatest mismatch of a batch so far."""
    jumped: bool = False
    """Whether the mismatch has doubled that since the last measurement."""
    saturated: bool = False
    """Whether a KL has been too large to tell by how much the rate is too high."""
    warning: str = ""


class PeakRate:
    """The peak learning rate of a run. Every rank gets the same measurements, and so has the same state."""

    def __init__(self, learner: LearnerSection) -> None:
        self._learner, self._measured, self._state = learner, learner.lr == "auto", _RateState(learner.lr)

    @property
    def warning(self) -> str:
        """Sentence on a given rate that is far too high; empty if it is not."""
        return self._state.warning

    @property
    def share(self) -> float:
        """Ratio of the target KL to the policy's entropy."""
        return self._state.share

    def begin_batch(self, bounds: RateBounds, share: float) -> None:
        """Update the target KL to the run's estimated length. The bounds stay those of the first measurements."""
        self._state.share = share
        if self._is_new:
            self._state.bounds = bounds

    def rate(self, step: int) -> float:
        """Return the rate of optimiser step `step`, counted from 0, before the schedule."""
        if not self._measured:
            return self._peak
        return min(self._peak, self._state.suspect or math.inf) * self._warm_up(step)

    def is_due(self, batch: int, *, first: bool) -> bool:
        """Return whether to measure an update of this batch. `first` is true for its first update."""
        state = self._state
        if self._measured and not state.entropies:
            return True
        return first and (self._is_new or bool(state.suspect) or state.jumped or batch % EVERY == 0)

    def saw_mismatch(self, mismatch: float) -> None:
        """Take the mismatch of a batch, which shows at no cost that the policy has suddenly moved."""
        state = self._state
        state.jumped |= mismatch > 2 * state.mismatch > 0
        state.mismatch = max(state.mismatch, mismatch)

    def observe(self, moved: Movement, lr: float, step: int) -> float:
        """Take the movement of optimiser step `step`, which had the rate `lr`. Return the target for its KL."""
        state, rate = self._state, lr / self._warm_up(step)
        entropy = max(moved.entropy, MIN_ENTROPY) if self._is_new else fmean(state.entropies)
        target, kl = state.share * entropy, moved.kl if math.isfinite(moved.kl) else entropy
        kl *= 1 + kl / entropy  # beyond the entropy, a KL grows with the rate, and no longer with its square
        smallest = max(moved.error, target / MAX_GROWTH**2)
        factor, is_clear = math.sqrt(target / max(kl, smallest)), kl > smallest
        state.jumped, state.saturated = False, state.saturated or not moved.kl < SATURATED
        if not self._is_new:
            self._watch(rate * factor if is_clear else math.inf, rate)
        elif self._measured and not (is_clear or state.unit_rates) and self._peak < self._bounds.high:
            state.growth *= max(MIN_GROWTH, factor)
        else:
            state.entropies.append(entropy)
            if is_clear:
                state.unit_rates.append(rate * math.sqrt(entropy / kl))
            elif self._measured and state.unit_rates and smallest == moved.error:
                self._allow_for(rate * min(factor, MIN_GROWTH))
            self._after_first_measurement()
        return target

    def state_dict(self) -> dict[str, Any]:
        return {"peak_rate": msgspec.msgpack.encode(self._state)}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if "peak_rate" in state:
            stored = msgspec.msgpack.decode(state["peak_rate"], type=_RateState)
            self._state = stored if stored.setting == self._learner.lr else self._state

    @property
    def _is_new(self) -> bool:
        return len(self._state.entropies) < FIRST_MEASUREMENTS

    @property
    def _bounds(self) -> RateBounds:
        assert self._state.bounds is not None
        return self._state.bounds

    @property
    def _fitting(self) -> float:
        return geometric_mean(self._state.unit_rates) * math.sqrt(self._state.share)

    @property
    def _peak(self) -> float:
        """Return the peak learning rate. Only updates that are far too large take it below its lower bound."""
        if self._learner.lr != "auto":
            return self._learner.lr
        state, (start, low, high, _) = self._state, self._bounds
        if not state.unit_rates:
            return min(start * state.growth, high, state.limit)
        newest = state.unit_rates[-1] * math.sqrt(state.share) if self._is_new else self._fitting
        return min(max(self._fitting, low), high, BRAKE * newest, state.limit)

    def _warm_up(self, step: int) -> float:
        """Return the size of AdamW's later updates over that of this one, at equal rates. Its momentum has averaged
        fewer gradients so far, and cancels less of their noise."""
        remainder = self._learner.betas[0] ** (step + 1) if self._learner.optimizer in ("adamw", "adamw_8bit") else 0
        return math.sqrt((1 - remainder) / (1 + remainder))

    def _allow_for(self, least: float) -> None:
        """Count the lower bound on the fitting rate that an update hidden by rounding gives, if it contradicts the
        measurements so far. One of those may have been rounding itself."""
        if least > self._fitting:
            self._state.unit_rates.append(least / math.sqrt(self._state.share))

    def _after_first_measurement(self) -> None:
        """The fewer measurements there are, the more a given rate must exceed their mean. After a large mismatch, the
        worst one counts, because a policy that is already wrecked moves less."""
        state, count = self._state, len(self._state.unit_rates)
        if self._measured and not self._is_new:
            log.info("the learning rate is measured: %.2g, before its schedule", self._peak)
        elif not self._measured and count and state.mismatch > LARGE_MISMATCH:
            self._warn(min(state.unit_rates) * math.sqrt(state.share))
        elif not self._measured and count and self._peak > WARNING * 2 ** (1 / count - 1 / 5) * self._fitting:
            self._warn(self._fitting)

    def _watch(self, fitting: float, rate: float) -> None:
        """Single measurements have heavy tails, so it takes two in a row to lower the peak for good, or to warn."""
        state, limit = self._state, BRAKE if self._measured else 2 * WARNING
        suspect, state.suspect = state.suspect, 0.0
        if not suspect:
            state.suspect = fitting if rate > limit * fitting and not state.warning else 0.0
        elif self._peak > limit * (mean := math.sqrt(suspect * fitting)) and self._peak > 2 * fitting:
            if self._measured:
                log.warning("updates are far too large: the learning rate falls from %.2g to %.2g", self._peak, mean)
                state.limit = mean
            else:
                self._warn(mean)

    def _warn(self, fitting: float) -> None:
        """The advice is no lower than published rates, and a rate close to it gets no warning."""
        state, learner, fitting = self._state, self._learner, max(fitting, self._bounds.low)
        if state.warning or self._peak <= BRAKE * fitting:
            return
        fitting = min(fitting, self._bounds.advice) if state.saturated else fitting
        rates = {"lr": self._peak} | ({"muon_lr": learner.muon_lr} if learner.optimizer == "muon" else {})
        given = " and ".join(f"learner.{key} = {rate:g}" for key, rate in rates.items())
        advised = " and ".join(f"{rate * fitting / self._peak:.1g}" for rate in rates.values())
        state.warning = (
            f"the learning rate is too high: with {given}, updates move the policy far more than they should, which "
            f'can wreck the model; about {advised} would do, and learner.lr = "auto" measures the rate'
        )
        log.warning("%s", state.warning)
