"""The peak learning rate of `learner.lr = "auto"`: one bounded controller.

The KL of an update grows with the square of its rate, so each measurement tells which rate would meet the target. The
peak moves towards the median of these rates, in which older ones count less. It moves quickly downwards and slowly
upwards. If the last five are far from that median, they alone count.
"""

from __future__ import annotations

import math
from statistics import median_low
from typing import NamedTuple

import msgspec
import numpy as np

from gvm_stream.learner.learning_rate.lr_bounds import RateBounds

MEMORY, WINDOW = 25, 5
"""Number of measurements that are kept, and number of the last ones that can overrule them."""
DECAY = 0.9
"""Weight of a measurement relative to the next one. Four outweigh the first five, but two never do."""
EVERY = 20
"""Number of batches between measurements while all are as expected."""
DOUBTFUL = 2.0
"""Factor between a measurement and the peak from which the next batch is measured too."""
FAR = 3.0
"""Factor from which two rates are far apart, and the greatest by which a measurement lowers the peak."""
RISE, SEARCH = 1.3, 30.0
"""Greatest factor by which a measurement raises the peak, and the same during the search."""
MIN_ENTROPY = 1e-3
"""Entropy in nats per token that a policy counts as having at least."""


class Movement(NamedTuple):
    """KL divergence of one update and entropy of the policy on some responses, in nats per token."""

    kl: float
    """KL(before || after), without the part that rounding explains."""
    entropy: float
    """Entropy before the update."""
    error: float = 0.0
    """Largest `kl` that rounding alone might give; 0 in float32."""


class RateState(msgspec.Struct):
    """Its rates are those for the target `kl`."""

    peak: float = 0.0
    """0 before the first batch."""
    kl: float = 0.0
    """Target of the last batch, in nats per token; 0 if it is not known."""
    fitting: list[float] = []
    """Rates that would have met the target, by the last measurements."""
    due: int = WINDOW
    """Number of batches to come that are all measured. A measurement far from the peak sets it back to `WINDOW`."""
    searching: bool = True
    """Whether `due` has never been 0."""
    entropies: list[float] = []
    """Entropies of the first measurements."""
    warning: str = ""
    """Sentence on a cut by the greatest factor, until the measurements are as expected again."""


class MeasuredRate:
    """Every rank gets the same batches and measurements, and so has the same state."""

    def __init__(self) -> None:
        self.state = RateState()

    @property
    def peak(self) -> float:
        return min(self.state.peak, self._bounds.high)

    def begin_batch(self, kl: float, bounds: RateBounds) -> None:
        """Follow a change of the target `kl` at once, as after merged steps or a resume with another lag."""
        state, self._bounds = self.state, bounds
        factor = math.sqrt(kl / (state.kl or kl))
        state.peak = factor * state.peak or bounds.start
        state.kl, state.fitting = kl, [factor * rate for rate in state.fitting]

    def is_due(self, batch: int) -> bool:
        """Return whether to measure an update of the batch with this number."""
        return self.state.due > 0 or batch % EVERY == 0

    def observe(self, moved: Movement, rate: float) -> None:
        """Take the movement of an update with this rate. One that is not finite says nothing about the rate."""
        state = self.state
        if not math.isfinite(moved.kl + moved.entropy):
            state.due = max(state.due, 1)
            return
        before, fitting = self.peak, self._fitting(moved, rate)
        rates = [*state.fitting, fitting][-MEMORY:]
        if state.fitting or moved.kl > moved.error:  # lower bounds would only hold the search back
            state.fitting = rates
        usual, recent = _median_by_age(rates), median_low(rates[-WINDOW:])
        wanted = usual if _is_near(recent, usual) else recent
        state.peak = min(max(wanted, before / FAR), before * (SEARCH if state.searching else RISE))
        state.due = max(0, state.due - 1) if _is_near(fitting, before) else WINDOW
        state.searching &= state.due > 0
        if not _is_near(fitting, state.peak, DOUBTFUL):
            state.due = max(state.due, 1)
        if not state.searching and state.peak <= before / FAR:
            state.warning = (
                f"the measured learning rate falls from {before:.2g} to {state.peak:.2g}, before its schedule: updates "
                "moved the policy far more than they should; it rises again when they no longer do"
            )
        elif not state.due:
            state.warning = ""

    def _fitting(self, moved: Movement, rate: float) -> float:
        """Return the rate that would have met the target, within the bounds. Only updates that are far too large take
        it below them. A policy that has lost its entropy moves little, which is no reason for a higher rate."""
        state, bounds, entropy = self.state, self._bounds, max(moved.entropy, MIN_ENTROPY)
        state.entropies = [*state.entropies, entropy][:WINDOW]
        kl = max(moved.kl, moved.error) * max(1.0, median_low(state.entropies) / (FAR * entropy))
        fitting = rate * math.sqrt(state.kl / kl) if kl else math.inf
        if moved.kl <= moved.error:  # rounding hides the update, so this is only a lower bound
            fitting = max(fitting, state.peak, min(FAR * state.peak, bounds.unmeasured))
        return min(max(fitting, min(bounds.low, FAR * fitting)), bounds.high)


def _median_by_age(rates: list[float]) -> float:
    """Return the weighted median of these rates, of which the last is the newest."""
    weights = DECAY ** np.arange(len(rates))[::-1]
    return float(np.quantile(rates, 0.5, weights=weights, method="inverted_cdf"))


def _is_near(rate: float, other: float, factor: float = FAR) -> bool:
    return other / factor < rate < other * factor
