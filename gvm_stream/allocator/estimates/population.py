"""Population model, fitted to all prompts: predicts each prompt's Beta prior and cost, and the drift of pass
rates.

The pass rate of a prompt has the prior Beta(k m, k (1 - m)), where logit m and log k are linear in its features.
Both, and the speeds of drift, follow the likelihood of each group given what was known of its prompt before, so the
choice of the prompts to sample does not bias them (see `OnlinePrior`). A small k says that prompts which look alike are
either solved or hopeless.

As the policy learns, logit m and the logarithm of the cost follow a trend that all prompts share, and logit m another
one for each label. Their time is t = log(1 + v / FIRST_VERSIONS) after v policy versions, because learning slows down.
A fit advances the trends by dt * mean(w^2) over its prompts, where w = k / (k + n) is the weight of the prior for a
prompt with n outcomes of its own. Prompts with many outcomes say little about the prior, which would otherwise wander.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from math import exp, log, log1p
from typing import Any, NamedTuple

import numpy as np

from gvm_stream.allocator.arrays import Floats, Ints
from gvm_stream.allocator.estimates.design import PASS_RATE, DesignMatrix
from gvm_stream.allocator.estimates.features import CHUNK, Encoded, Features, encode
from gvm_stream.allocator.estimates.label_offsets import LabelOffsets
from gvm_stream.allocator.estimates.regression import Regression

MEMORY = 4096
"""Number of groups after which the weight of one has decayed to 1/e."""
MAX_LOGIT = 7.0
LOG_STRENGTH_RANGE = (log(0.05), log(50.0))
MAX_LOG_COST = 16.0
MIN_DRIFT = 1e-4
"""Lower bound and initial value of the drift per policy version. With it, 8 rollouts count as 6 after 400 versions."""
DRIFT_UNIT = 0.01
"""Prior standard deviation of the drift."""
FIRST_VERSIONS = 4.0
"""Number of policy versions that the time of the trends begins with."""
MAX_FORECAST = 0.5
"""Greatest time for which a trend is extrapolated."""
LOG_COST_VARIANCE = 0.25
"""Variance of the logarithm of a response's length around its prediction, as in published records."""


class Observed(NamedTuple):
    """Observations from N groups, for fitting the population model. Arrays are [N]."""

    successes: Floats
    failures: Floats
    known_successes: Floats
    known_failures: Floats
    """Discounted counts of the prompt before the group was sampled."""
    success_slope: Floats
    failure_slope: Floats
    """Derivatives of the discounted successes and failures with respect to their drift."""
    cost: Floats
    """Mean tokens of a rollout; 0 if none was completed."""

    def log_likelihood(self, strength: Floats, logit: Floats) -> Floats:
        """Return that of each group under a prior with this concentration and mean, up to a constant."""
        a, b = _beta(logit, strength)
        return _log_rise(a + self.known_successes, self.successes) + _log_rise(b + self.known_failures, self.failures)


class HeldOutOutcomes(NamedTuple):
    """Outcomes of held-out prompts that are like some training prompts."""

    prompts: Ints
    """Positions of these training prompts."""
    rollouts: int
    acceptance: float
    tokens: float
    """Mean length of a response."""


class Population:
    def __init__(self, prior: tuple[float, float]) -> None:
        self.design = DesignMatrix()
        self._start_logit, self._start_strength = log(prior[0] / prior[1]), log(sum(prior))
        self._mean, self._cost = Regression(4.0, 9.0), Regression(100.0, 0.1)
        self._trust = Regression(1.0)
        """Regression for the two drifts and the prior's log concentration, log k. They are fitted together, because all
        three control how much a prompt's own counts are trusted."""
        self.trends = True
        """False to fit as 569f97a did, whose journals replay only so."""
        self._offsets = LabelOffsets()
        self.calibrated = True
        """False to fit without offsets, as 0a835b18 did, whose journals replay only so."""
        self._first: float | None = None
        """Policy version of the first fit."""
        self._time = 0.0
        """Time of the last fit."""
        self._speed = 1.0
        """Factor on the time that passes for the trends."""
        self._newest: tuple[Ints, Floats] | None = None
        """Cache of the last prediction, because rates and costs are requested one after the other."""
        self._refresh()

    def encode(self, features: Features, count: int) -> Encoded:
        """Return features for `describe`. Raise ValueError if they are bad, or do not fit earlier ones."""
        encoded = encode(features, count)
        self.design.check(encoded)
        return encoded

    def describe(self, prompts: Ints, encoded: Encoded) -> None:
        self.design.set(prompts, encoded)
        self._refresh()

    def prior(self, prompts: Ints, version: float) -> tuple[Floats, Floats]:
        """Return the parameters a and b of the Beta priors at this policy version, [N] each."""
        return _beta(*self._logit_and_strength(prompts, version))

    def costs(self, prompts: Ints) -> Floats:
        """Return the typical tokens of a rollout, [N]."""
        return np.asarray(np.exp(self._predict(prompts)[2].clip(0, MAX_LOG_COST)))

    def reset(self, prompt: int) -> None:
        self.design.reset(prompt)
        self._newest = None

    def expect(self, prompts: Ints, successes: float, failures: float) -> None:
        """Count outcomes of prompts like these as evidence of their mean logit. Pass rates that were given win."""
        if PASS_RATE in self.design.names:
            return
        a, b = successes + 0.5, failures + 0.5
        mean = self._mean_row(prompts)
        self._mean.observe(mean, np.array([log(a / b) - self._start_logit]), np.zeros(1), np.array([a * b / (a + b)]))
        self._mean.fit(self.design.names, 1.0)
        self._refresh()

    def expect_differences(self, parts: Sequence[HeldOutOutcomes]) -> None:
        """Count the parts of an evaluation as evidence of response lengths, and of how pass rates differ from
        their mean, which `expect` takes. Pass rates that were given win."""
        rows = np.vstack([self._mean_row(part.prompts) for part in parts])
        n, rates, tokens = np.array([part[1:] for part in parts]).T
        zeros, p = np.zeros(len(parts)), float(np.average(rates, weights=n))
        if PASS_RATE not in self.design.names:
            self._mean.observe(rows - np.average(rows, axis=0, weights=n), zeros, n * (rates - p), n * p * (1 - p))
            self._mean.fit(self.design.names, 1.0)
        self._cost.observe(rows, np.log(np.maximum(tokens, 1)), zeros, n / LOG_COST_VARIANCE)
        self._cost.fit(self.design.names, 1.0)
        self._refresh()

    @property
    def knows_costs(self) -> bool:
        return bool(self._cost.weights.any())

    def calibrate(self, prompts: Ints, visits: Observed, version: float) -> None:
        """Update only the offsets of the labels."""
        self._observe_offsets(prompts, visits, *self._logit_and_strength(prompts, version))
        self._refresh()

    def fit(self, prompts: Ints, visits: Observed, version: float, known: int = 0) -> None:
        """Update the whole model. The first `known` groups have been given to `calibrate`."""
        matrix, before = self.design.matrix(prompts), self._logit_and_strength(prompts, version)
        prior_a, prior_b = _beta(*before)
        a, b, n = prior_a + visits.known_successes, prior_b + visits.known_failures, visits.successes + visits.failures
        total = a + b
        if self.trends:
            self._advance(version, float(np.mean(((prior_a + prior_b) / total) ** 2)))
        of_all = _digamma_rise(total, n)
        by_a, by_b = _digamma_rise(a, visits.successes) - of_all, _digamma_rise(b, visits.failures) - of_all
        # Scores and information in the logit of the posterior's mean and the logarithm of its strength, which are
        # nearly orthogonal.
        logit_score, strength_score = a * b / total * (by_a - by_b), a * by_a + b * by_b
        logit_information = a * b / total**2 * n * (total + 1) / (total + n)

        slope = prior_a * prior_b / (prior_a + prior_b) * (1 / a + 1 / b)
        at = np.log(prior_a / prior_b) - self.design.logits(prompts, self._start_logit)
        at -= matrix @ self._offsets.values
        self._mean.observe(matrix, at, slope * logit_score, slope**2 * logit_information)

        drifts = (np.array(self.drift) - MIN_DRIFT) / DRIFT_UNIT
        strength = np.log(prior_a + prior_b) - self._start_strength
        for per_a, per_b, score, information in (
            (1 / a, -1 / b, logit_score, logit_information),
            (1 / total, 1 / total, strength_score, strength_score**2),
        ):
            by_drift = DRIFT_UNIT * np.column_stack([per_a * visits.success_slope, per_b * visits.failure_slope])
            slope = per_a * prior_a + per_b * prior_b
            rows = np.hstack([by_drift, slope[:, None] * matrix[:, self._coarse]])
            self._trust.observe(rows, by_drift @ drifts + slope * strength, score, information)

        log_cost = np.log(np.maximum(visits.cost, 1))
        self._cost.observe(matrix, log_cost, np.zeros(len(prompts)), (visits.cost > 0) / LOG_COST_VARIANCE)

        names, decay = self.design.names, exp(-len(prompts) / MEMORY)
        self._mean.fit(names, decay)
        self._cost.fit(names, decay)
        self._trust.fit(["", "", *(names[i] for i in self._coarse)], decay)
        rest = Observed(*(column[known:] for column in visits))
        self._observe_offsets(prompts[known:], rest, *(column[known:] for column in before))
        self._refresh()

    def state_dict(self) -> dict[str, Any]:
        regressions = [regression.state_dict() for regression in (self._mean, self._trust, self._cost)]
        return {
            "design": self.design.state_dict(),
            "regressions": regressions,
            "clock": [self._first, self._time, self._speed],
            "offsets": self._offsets.state_dict(),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.design.load_state_dict(state["design"])
        self._first, self._time, self._speed = state.get("clock", (None, 0.0, 1.0))
        for regression, saved in zip((self._mean, self._trust, self._cost), state["regressions"], strict=True):
            regression.load_state_dict(saved)
        self._offsets.load_state_dict(state.get("offsets"))
        self._refresh()

    def _observe_offsets(self, prompts: Ints, visits: Observed, logit: Floats, strength: Floats) -> None:
        if self.calibrated:
            labels, rollouts = self.design.label_columns(prompts), visits.successes + visits.failures
            self._offsets.observe(labels, logit, rollouts, partial(visits.log_likelihood, strength))

    def _mean_row(self, prompts: Ints) -> Floats:
        """Return the mean features of the prompts, [1, D]."""
        some = self.design.matrix(prompts[:: 1 + len(prompts) // CHUNK])
        return some.mean(axis=0, keepdims=True) if len(some) else np.eye(1, len(self.design.names))

    def _logit_and_strength(self, prompts: Ints, version: float) -> tuple[Floats, Floats]:
        """Return the logit of the priors' means, and their concentration, [N] each."""
        logit, strength, _, slope = self._predict(prompts)
        logit = logit + min(self._speed * self._since_fit(version), MAX_FORECAST) * slope
        strength = np.exp((strength + self._start_strength).clip(*LOG_STRENGTH_RANGE))
        return logit + self.design.logits(prompts, self._start_logit), strength

    def _since_fit(self, version: float) -> float:
        if self._first is None:
            return 0.0
        return max(log1p(max(version - self._first, 0) / FIRST_VERSIONS) - self._time, 0.0)

    def _advance(self, version: float, speed: float) -> None:
        self._first, passed = version if self._first is None else self._first, self._since_fit(version)
        self._time, self._speed = self._time + passed, speed
        names = self.design.names
        self._mean.advance(
            names, [0, *(i for i, name in enumerate(names) if name.startswith("labels["))], speed * passed
        )
        self._cost.advance(names, [0], speed * passed)

    def _predict(self, prompts: Ints) -> Floats:
        """Return the logit, the log concentration, the log cost and the slope of the logit, [4, N]."""
        if self._newest is None or not np.array_equal(prompts, self._newest[0]):
            self._newest = prompts.copy(), self.design.times(prompts, self._weights).T
        return self._newest[1]

    def _refresh(self) -> None:
        names, self._newest = self.design.names, None
        self._coarse = [i for i, name in enumerate(names) if name != "tokens"]
        """Columns on which the prior's concentration depends. Token features are excluded: there are too few repeated
        rollouts to fit the concentration on them."""
        self._mean.widen(len(names))
        self._cost.widen(len(names))
        self._offsets.widen(len(names))
        self._trust.widen(2 + len(self._coarse))
        self._weights = np.column_stack(
            [self._mean.weights + self._offsets.values, np.zeros(len(names)), self._cost.weights, self._mean.slopes]
        )
        self._weights[self._coarse, 1] = self._trust.weights[2:]
        self.drift: list[float] = (MIN_DRIFT + DRIFT_UNIT * self._trust.weights[:2].clip(0)).tolist()
        """Drift of successes and of failures per policy version."""


def _beta(logit: Floats, strength: Floats) -> tuple[Floats, Floats]:
    mean = 1 / (1 + np.exp(-logit.clip(-MAX_LOGIT, MAX_LOGIT)))
    return strength * mean, strength * (1 - mean)


def _log_rise(x: Floats, n: Floats) -> Floats:
    """Return log gamma(x + n) - log gamma(x), the integral of `_digamma_rise`, up to a constant."""
    first, low, high = sum((n > j) * np.log(x + j) for j in range(4)), x + 3.5, x + np.maximum(n, 4) - 0.5
    return np.asarray(first + high * np.log(high) - low * np.log(low))


def _digamma_rise(x: Floats, n: Floats) -> Floats:
    """Return digamma(x + n) - digamma(x), the sum of 1 / (x + j) for j below n. Beyond four terms it is an integral,
    which is exact to 0.003."""
    first = sum((n > j) / (x + j) for j in range(4))
    rise: Floats = first + np.log1p(np.maximum(n - 4, 0) / (x + 3.5))
    return rise
