"""The forgetting rule with a prior learned from similar prompts, and with learned discounting of old outcomes.

A pass rate is modelled as a random walk, whose variance grows with the number of policy versions. So the counts
of N rollouts are discounted by the factor 1 / (1 + drift x age x N): many rollouts soon lose their precision, but a few
keep their meaning for long. Successes and failures have a drift each, because a policy that improves outdates failures
sooner.
"""

from __future__ import annotations

from collections.abc import Sequence
from statistics import fmean
from typing import Any

import numpy as np

from gvm_stream.allocator.arrays import Floats, Ints, pack, unpack, with_room
from gvm_stream.allocator.estimates.forgetting import ForgettingRule, RuleCounts
from gvm_stream.allocator.estimates.population import Observed, Population
from gvm_stream.allocator.statistics.posterior import Posterior
from gvm_stream.allocator.statistics.prior import OnlinePrior

FIT_GROUPS = (8, 1024)
"""Bounds on the number of new groups between two fits of the population model, which is refitted when the total has
grown by a sixteenth. A prompt's own counts take effect at once."""
FIT_GROUPS_WITHOUT_TRENDS = 32
OFFSET_GROUPS = 64
"""Greatest number of groups between two updates of the labels' offsets, which are cheap."""
PRIOR_COST_ROLLOUTS = 0.5
"""Weight of the predicted cost in a prompt's cost estimate, as a number of rollouts."""


class LearnedDrift(ForgettingRule):
    """Learned priors and learned forgetting. The fast and the slow counts are equal, so that either rule loads the
    other's saved state."""

    def __init__(self, prior: OnlinePrior) -> None:
        self.population, self._prior, self._size = Population((prior.a, prior.b)), prior, 0
        self._slopes: Floats = np.zeros((0, 2))
        """Derivatives of each prompt's counts by their drift."""
        self._unfitted: list[Sequence[float]] = []
        """One row for each group since the last fit: the prompt and the fields of `Observed`."""
        self._versions: list[int] = []
        """Policy versions of these groups."""
        self._fitted = 0

    def grow(self, count: int) -> None:
        self._size += count
        self._slopes = with_room(self._slopes, self._size)
        self.population.design.grow(count)

    def reset(self, prompt: int) -> None:
        self._slopes[prompt] = 0
        self.population.reset(prompt)

    def update(
        self, prompt: int, counts: Sequence[float], version: int, age: float, successes: int, failures: int, cost: float
    ) -> tuple[RuleCounts, bool]:
        _, _, s, f, _ = counts
        slope_s, slope_f = self._slopes[prompt].tolist()
        drift_s, drift_f = self.population.drift
        exposure = age * (s + f)
        keep_s, keep_f = 1 / (1 + drift_s * exposure), 1 / (1 + drift_f * exposure)
        s, f = keep_s * s, keep_f * f
        slope_s = keep_s * (slope_s - s * (exposure + drift_s * age * slope_s))
        slope_f = keep_f * (slope_f - f * (exposure + drift_f * age * slope_f))
        self._slopes[prompt] = slope_s, slope_f
        self._unfitted.append((prompt, successes, failures, s, f, slope_s, slope_f, cost))
        self._versions.append(version)
        fewest = FIT_GROUPS[0] if self.population.trends else FIT_GROUPS_WITHOUT_TRENDS
        if len(self._unfitted) >= min(max(self._fitted // 16, fewest), FIT_GROUPS[1]):
            self._fit()
        elif not len(self._unfitted) % OFFSET_GROUPS:
            self.population.calibrate(*self._newest(OFFSET_GROUPS))
        s, f = s + successes, f + failures
        return (s, f, s, f, 0.0), False

    def posterior(self, prompts: Ints, counts: Floats, version: int, age: Floats) -> Posterior:
        _, _, s, f, _ = counts
        exposure = age * (s + f)
        drift_s, drift_f = self.population.drift
        a, b = self.population.prior(prompts, version)
        return Posterior.of(a + s / (1 + drift_s * exposure), b + f / (1 + drift_f * exposure))

    def cost_prior(self, prompts: Ints) -> tuple[Floats, float] | None:
        known = self._fitted or self.population.knows_costs
        return (self.population.costs(prompts), PRIOR_COST_ROLLOUTS) if known else None

    def decayed_sum(self, total: float, value: float, memory: int) -> float:
        return total + (value - total / memory)

    def state_dict(self) -> dict[str, Any]:
        learned = {
            "population": self.population.state_dict(),
            "slopes": pack(self._slopes[: self._size]),
            "unfitted": pack(np.array(self._unfitted, np.float64)),
            "versions": [int(version) for version in self._versions],
            "fitted": self._fitted,
        }
        return {"learned": learned}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if learned := state.get("learned"):
            self.population.load_state_dict(learned["population"])
            self._slopes, self._fitted = unpack(learned["slopes"]), learned["fitted"]
            self._unfitted = unpack(learned["unfitted"]).tolist()
            self._versions = list(learned.get("versions", ()))

    def _newest(self, count: int) -> tuple[Ints, Observed, float]:
        """Return the prompts, the outcomes and the mean policy version of the newest groups."""
        positions, *columns = np.array(self._unfitted[-count:], np.float64).T
        return positions.astype(np.int64), Observed(*columns), fmean(self._versions[-count:])

    def _fit(self) -> None:
        prompts, visits, version = self._newest(count := len(self._unfitted))
        self.population.fit(prompts, visits, version, known=(count - 1) // OFFSET_GROUPS * OFFSET_GROUPS)
        self._fitted += len(prompts)
        self._unfitted, self._versions = [], []
        a, b = self.population.prior(prompts, version)
        self._prior.a, self._prior.b = float(np.median(a)), float(np.median(b))
