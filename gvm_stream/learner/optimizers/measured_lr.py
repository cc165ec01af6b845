"""The peak learning rate: measured if `learner.lr = "auto"`, and otherwise checked.

    target  = 0.15 x entropy / number of updates of the run, in nats per token, or what the lag allows
    fitting = rate x sqrt(target / KL)

KL is that of one update at that rate, and grows with its square. Updates are mostly noise, so the KL of a whole run
grows with their number, and the target gives every run the same total. The peak is the geometric mean of the first
fitting rates. Later measurements can only lower it, so a policy that has lost its entropy, and moves little, gets no
higher rate. It is also halved whenever the policy gets too far from its sampler.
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
from gvm_stream.learner.optimizers.sampler_kl import PREDICTED_TOO_FAR, LagLimit, SamplerWatch

log = logging.getLogger(__name__)

TOTAL_SHARE, MAX_SHARE = 0.15, 0.01
"""Sum of the targets of a run, and greatest target, over the entropy."""
SHORTEST_RUN, SHORTEST_CHECKED_RUN, LONGEST_RUN = 1280, 3200, 20_000
"""Bounds on the number of rollouts that a run counts as. A given rate is checked as for a run of some length, because
a short run is often the trial of a long one."""
LONGEST_CLIPPED_RUN = 6400
"""The same upper bound for a decaying rate under `ppo_clip`, whose trust region tolerates larger updates."""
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
NOTABLE_CUT = 1.25
"""Factor from which it is reported that the lag lowers the rate of a stored run."""
LARGE_MISMATCH = 1.0
"""Mismatch in nats per token from which the policy has clearly left its own samples behind."""
TOO_HIGH_FOR_LAG = "the learning rate is too high for the lag"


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
    decays = learner.schedule != "constant"
    longest = LONGEST_CLIPPED_RUN if decays and learner.loss == "ppo_clip" else LONGEST_RUN
    shortest = SHORTEST_RUN if decays else LONGEST_RUN
    shortest = shortest if learner.lr == "auto" else SHORTEST_CHECKED_RUN
    total = min(max(rollouts * learner.mini_batches * batches, shortest), longest)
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
    lag: LagLimit | None = None
    """None before the first batch, and in states whose rate was measured without regard to the lag."""
    sampler: SamplerWatch = msgspec.field(default_factory=SamplerWatch)
    rounded: bool = False
    """Whether updates are measured in bfloat16, which may hide them."""


class PeakRate:
    """The peak learning rate of a run. Every rank gets the same measurements, and so has the same state."""

    def __init__(self, learner: LearnerSection) -> None:
        self._learner, self._measured, self._state = learner, learner.lr == "auto", _RateState(learner.lr)
        self._lowered = ""
        """Sentence on the last cut of a stored rate that was too high for its lag. It lasts until the next resume."""
        self._braked = ""
        """Sentence on the last cut for the KL to the sampler."""

    @property
    def warning(self) -> str:
        """Sentence on a given rate that is too high, or on a measured one that was; else empty."""
        return self._state.warning or self._lowered or self._braked * bool(self._state.sampler.pause)

    def begin_batch(self, bounds: RateBounds, share: float, lag: LagLimit) -> None:
        """Update the target KL to the run's estimated length and its lag. The bounds stay those of the first
        measurements, and shorter responses do not raise the limit."""
        state, before = self._state, self._state.lag
        if self._measured and not (before or self._is_new):
            state.limit = self._peak
        state.share = share
        if self._is_new:
            state.bounds = bounds
        if before and before.drift == lag.drift:
            state.lag = lag if lag.kl < before.kl else before
            return
        peak, state.lag = self._peak, lag
        if state.warning.startswith(TOO_HIGH_FOR_LAG):
            state.warning = ""
        if not self._measured:
            self._check_given()
        elif not before and peak > NOTABLE_CUT * self._peak:
            self._lowered = self._cut_for_lag(peak)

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
        alarmed = bool(state.suspect) or state.jumped or state.sampler.is_due
        return first and (self._is_new or alarmed or batch % EVERY == 0)

    def saw_mismatch(self, mismatch: float) -> None:
        """Take the mismatch of a batch, which shows at no cost that the policy has suddenly moved."""
        state = self._state
        state.jumped |= mismatch > 2 * state.mismatch > 0
        state.mismatch = max(state.mismatch, mismatch)

    def saw_sampler_kl(self, kl: float, *, first: bool) -> None:
        """Take the KL between a batch's sampler and the policy. `first` is true for the first batch of the run."""
        if not self._state.warning:
            self._state.sampler.saw(kl, self._lag, first=first)

    def observe(self, moved: Movement, lr: float, step: int) -> float:
        """Take the movement of optimiser step `step`, which had the rate `lr`. Return the target for its KL."""
        state, rate = self._state, lr / self._warm_up(step)
        entropy = max(moved.entropy, MIN_ENTROPY) if self._is_new else fmean(state.entropies)
        target, kl = self._share(entropy) * entropy, moved.kl if math.isfinite(moved.kl) else entropy
        kl *= 1 + kl / entropy  # beyond the entropy, a KL grows with the rate, and no longer with its square
        smallest = max(moved.error, target / MAX_GROWTH**2)
        factor, is_clear = math.sqrt(target / max(kl, smallest)), kl > smallest
        state.jumped, state.saturated = False, state.saturated or not moved.kl < SATURATED
        state.rounded = moved.error > 0
        if not self._is_new:
            self._watch(rate * factor if is_clear else math.inf, rate)
        elif self._measured and not (is_clear or state.unit_rates) and self._peak < self._search_limit:
            state.growth *= max(MIN_GROWTH, factor)
        else:
            state.entropies.append(entropy)
            if is_clear:
                state.unit_rates.append(rate * math.sqrt(entropy / kl))
            elif self._measured and state.unit_rates:
                self._allow_for(rate * (min(factor, MIN_GROWTH) if smallest == moved.error else factor))
            self._after_first_measurement()
        if sampler_kl := state.sampler.caused_by(kl, self._lag):
            self._brake(sampler_kl)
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
    def _lag(self) -> LagLimit:
        return self._state.lag or LagLimit()

    def _share(self, entropy: float = 0.0) -> float:
        """Return target KL / entropy. By default, the entropy is that of the first measurements."""
        return min(self._state.share, self._lag.update_kl / (entropy or fmean(self._state.entropies)))

    @property
    def _fitting(self) -> float:
        return geometric_mean(self._state.unit_rates) * math.sqrt(self._share())

    @property
    def _search_limit(self) -> float:
        """Return the highest rate while no update has been measured. One that rounding hides may be large enough."""
        _, low, high, _ = self._bounds
        return math.sqrt(low * high) if self._state.rounded and low else high

    @property
    def _peak(self) -> float:
        """Return the peak learning rate. Only updates that are far too large take it below its lower bound."""
        if self._learner.lr != "auto":
            return self._learner.lr
        state, (start, low, high, _) = self._state, self._bounds
        if not state.unit_rates:
            return min(start * state.growth, self._search_limit, state.limit)
        newest = state.unit_rates[-1] * math.sqrt(self._share()) if self._is_new else self._fitting
        return min(max(self._fitting, low), high, BRAKE * newest, state.limit)

    def _warm_up(self, step: int) -> float:
        """Return the size of AdamW's later updates over that of this one, at equal rates. Its momentum has averaged
        fewer gradients so far, and cancels less of their noise."""
        remainder = self._learner.betas[0] ** (step + 1) if self._learner.optimizer in ("adamw", "adamw_8bit") else 0
        return math.sqrt((1 - remainder) / (1 + remainder))

    def _allow_for(self, least: float) -> None:
        """Count the lower bound on the fitting rate that an update too small to measure gives, if it contradicts the
        measurements so far. One of those may have been rounding itself, or a router's change of expert."""
        if least > self._fitting:
            self._state.unit_rates.append(least / math.sqrt(self._share()))

    def _after_first_measurement(self) -> None:
        if not self._measured:
            self._check_given()
        elif not self._is_new:
            log.info("the learning rate is measured: %.2g, before its schedule", self._peak)

    def _check_given(self) -> None:
        """The fewer measurements there are, the more a given rate must exceed their mean. After a large mismatch, the
        worst one counts, because a policy that is already wrecked moves less."""
        state = self._state
        if not (count := len(state.unit_rates)):
            return
        peak, unit_rate = self._peak / 2 ** (1 / count - 1 / 5), geometric_mean(state.unit_rates)
        sampler_kl = self._lag.drift * fmean(state.entropies) * (peak / unit_rate) ** 2
        if state.mismatch > LARGE_MISMATCH:
            self._warn(min(state.unit_rates) * math.sqrt(self._share()))
        elif peak > WARNING * unit_rate * math.sqrt(state.share):
            self._warn(self._fitting)
        elif self._share() < state.share and sampler_kl > PREDICTED_TOO_FAR * self._lag.kl:
            self._warn(self._fitting, for_lag=True)

    def _brake(self, sampler_kl: float) -> None:
        """A single large update keeps the policy far from its sampler for the whole lag, so the peak is only halved."""
        peak = self._peak
        if self._measured:
            self._state.limit = peak / 2
            self._braked = self._cut_for_lag(peak)
            self._lowered = self._lowered and self._braked
        else:
            self._warn(peak * math.sqrt(self._lag.kl / sampler_kl), for_lag=self._lag.max_lag > 1)

    def _cut_for_lag(self, before: float) -> str:
        unclipped = '; resume with learner.loss = "ppo_clip" for a trust region' * (self._learner.loss == "pg")
        sentence = (
            f"the measured learning rate falls from {before:.2g} to {self._peak:.2g}, before its schedule: with "
            f"allocation.max_lag = {self._lag.max_lag}, it took the policy too far from the one that sampled its "
            f"rollouts{unclipped}"
        )
        log.warning("%s", sentence)
        return sentence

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

    def _warn(self, fitting: float, *, for_lag: bool = False) -> None:
        """The advice is no lower than published rates, and a rate close to them gets no warning."""
        state, learner, low = self._state, self._learner, self._bounds.low
        if state.warning or self._peak <= BRAKE * (low if for_lag else max(fitting, low)):
            return
        fitting = min(max(fitting, low), self._bounds.advice if state.saturated else math.inf)
        rates = {"lr": self._peak} | ({"muon_lr": learner.muon_lr} if learner.optimizer == "muon" else {})
        given = " and ".join(f"learner.{key} = {rate:g}" for key, rate in rates.items())
        advised = " and ".join(f"{rate * fitting / self._peak:.1g}" for rate in rates.values())
        problem = f"the learning rate is too high: with {given}, updates move the policy far more than they should"
        if for_lag:
            problem = (
                f"{TOO_HIGH_FOR_LAG}: with {given} and allocation.max_lag = {self._lag.max_lag}, the policy gets too "
                "far from the one that sampled its rollouts"
            )
        state.warning = (
            f"{problem}, which can wreck the model; {'a lower lag or ' * for_lag}about {advised} would do, and "
            'learner.lr = "auto" measures the rate'
        )
        log.warning("%s", state.warning)
