"""A simulated world: prompts with known acceptance rates, gradients and lengths, and rollouts drawn from them.

Every prompt's gradient has a direction of its own. What matters of a score grad log pi(y) is therefore its mean along
that direction and its variance, both by class (success, failure). With G the root mean squared norm of a score, which
is the same in both classes, and rho = `signal`:

    rloo   mu+ = (1-p) delta, mu- = -p delta, ||delta||^2 = rho G^2; target grad p = p(1-p) delta
    reinforce   the same, without a baseline
    raft   ||mu+||^2 = rho G^2; target grad log p = mu+; mu- = -min(1, p/(1-p)) mu+

Scores have mean 0: p mu+ + (1-p) mu- = 0. For `raft` and p > 1/2 this would need more than the squared norm of a
failure, hence the minimum. It only matters for wrong responses that get a coefficient.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import lru_cache
from typing import Literal, NamedTuple

import msgspec
import numpy as np

from gvm_stream.allocator.arrays import Floats
from gvm_stream.allocator.policies import Coefficient
from gvm_stream.allocator.types import PromptId

BLOCK = 4096
MAX_CERTAIN = 1e-6
"""Smallest distance of acceptance rates from 0 and 1."""


class WorldSettings(msgspec.Struct, frozen=True, kw_only=True):
    """Settings of a simulated world. Raise ValueError for values out of range, with their names."""

    prompts: int = 512
    coefficient: Coefficient = "rloo"
    acceptance: tuple[float, float] = (0.5, 0.8)
    """Beta distribution of the acceptance rates."""
    energy_sd: float = 0.6
    """Standard deviation of log G between prompts."""
    energy_noise: float = 0.5
    """Log standard deviation of the measured squared norm of a rollout around that of its prompt."""
    signal: float = 0.3
    """Share of the squared norm that is signal (see the module's description)."""
    damping: float = 1e-3
    """alpha of GVM's damped bound V = G^2 / (p + alpha/p) (arXiv 2505.02391, Prop. 1 with beta = 2). With 0, the bound
    is G^2 / p. It affects only the reported bound, not the simulation."""
    mean_tokens: float = 200.0
    prompt_tokens: float = 0.0
    """Fixed cost of a group before its first rollout, in generated tokens."""
    cost_sd: float = 0.0
    """Log standard deviation of the mean response lengths of prompts."""
    length_sd: float = 0.5
    """Log standard deviation of the response lengths within a prompt."""
    length_bias: float = 0.0
    """Correct responses are shorter by the factor exp(-length_bias)."""
    drift: float = 0.0
    """Standard deviation of the change of logit p with every policy version."""
    verifier_noise: float = 0.0
    """Chance that a verdict is wrong."""
    flaky: float = 0.0
    """Share of prompts whose verdicts are random."""
    crashes: float = 0.0
    """Chance that an attempt at a rollout fails or expires half-way."""
    unscorable: float = 0.0

    def __post_init__(self) -> None:
        if not (self.prompts >= 1 and 1 <= self.mean_tokens < np.inf and all(0 < x < np.inf for x in self.acceptance)):
            raise ValueError(
                f"prompts = {self.prompts} and mean_tokens = {self.mean_tokens} must be at least 1, "
                f"acceptance = {self.acceptance} above 0, and all finite"
            )
        if not np.isfinite(self.length_bias):
            raise ValueError(f"length_bias = {self.length_bias} must be a finite number")
        for name in ("energy_sd", "energy_noise", "damping", "cost_sd", "length_sd", "drift", "prompt_tokens"):
            if not 0 <= (value := getattr(self, name)) < np.inf:
                raise ValueError(f"{name} = {value} must be a finite number of at least 0")
        for name in ("signal", "verifier_noise", "flaky", "crashes", "unscorable"):
            if not 0 <= (value := getattr(self, name)) < 1:
                raise ValueError(f"{name} = {value} must be from 0 to below 1")
        if self.crashes + self.unscorable >= 1:
            raise ValueError(f"crashes = {self.crashes} and unscorable = {self.unscorable} leave no rollout")


class SimulatedRollout(NamedTuple):
    correct: bool
    accepted: bool
    """Whether the verifier accepts the response."""
    tokens: int
    energy: float
    fault: Literal["failed", "expired", "unscorable"] | None
    made: int
    """Number of tokens generated when the attempt ends. After a crash it is less than `tokens`."""


class Truth(NamedTuple):
    """The true values of the prompts under a policy version. Arrays have the shape [P]. Gradients are measured along
    the prompt's own direction."""

    acceptance: Floats
    mean_success: Floats
    """mu+, the mean score of successes. `mean_failure` is mu-."""
    mean_failure: Floats
    noise_success: Floats
    """Variance of the score of successes, G^2 - ||mu+||^2. `noise_failure` is that of failures."""
    noise_failure: Floats
    target: Floats
    """The gradient to estimate: grad p (rloo, reinforce) or grad log p (raft)."""
    variance: Floats
    """V of the bound V / (n - offset): p(1-p) G^2 (rloo), p G^2 (reinforce) or G^2 / (p + alpha/p) (raft)."""
    cost: Floats
    """Expected number of tokens of a rollout."""


class World:
    """The same seed gives the same prompts and the same drift, in whatever order rollouts are drawn."""

    def __init__(self, settings: WorldSettings, seed: int) -> None:
        self.settings = settings
        self.offset = 1 if settings.coefficient == "rloo" else 0
        """n rollouts leave the variance V / (n - offset). The offset is 1 for rloo, because the leave-one-out baseline
        costs a degree of freedom."""
        prompts, draws, self._drift = (np.random.default_rng((seed, stream)) for stream in range(3))
        count = settings.prompts
        p = prompts.beta(*settings.acceptance, count).clip(MAX_CERTAIN, 1 - MAX_CERTAIN)
        self._acceptance = [p]
        """Acceptance rates [P] by policy version. Without drift there is only one entry."""
        self._rates = [p.tolist()]
        self.energy = np.exp(2 * settings.energy_sd * prompts.standard_normal(count))
        """Squared gradient norm G^2 of each prompt."""
        self._length = settings.mean_tokens * _mean_one(settings.cost_sd * prompts.standard_normal(count))
        self._flaky = prompts.random(count) < settings.flaky
        self._energies, self._lengths, self._coins = (a.tolist() for a in (self.energy, self._length, self._flaky))
        self._uniform = _in_blocks(draws.random)
        self._noise = _in_blocks(lambda n: _log_normal(draws, settings.energy_noise, n))
        self._stretch = _in_blocks(lambda n: _log_normal(draws, settings.length_sd, n))
        self._shorter = float(np.exp(-settings.length_bias))
        self.truth = lru_cache(4)(self._truth)
        """Cached function `truth(version) -> Truth`."""

    @property
    def ids(self) -> list[PromptId]:
        """Prompt ids, which are the positions in the arrays as text."""
        return [str(i) for i in range(self.settings.prompts)]

    def rollout(self, prompt: int, version: int) -> SimulatedRollout:
        settings, uniform = self.settings, self._uniform
        correct = next(uniform) < self._rates[self._age(version)][prompt]
        verdict, fault = next(uniform), next(uniform)
        accepted = verdict < 0.5 if self._coins[prompt] else correct != (verdict < settings.verifier_noise)
        length = self._lengths[prompt] * next(self._stretch)
        tokens = max(1, round(length * self._shorter if correct else length))
        grad_sq_norm = self._energies[prompt] * next(self._noise)
        if fault < settings.crashes:
            # Below 1 the attempt failed, above 1 it expired. `share % 1` is uniform in both cases.
            share = 2 * fault / settings.crashes
            return SimulatedRollout(
                correct, accepted, tokens, grad_sq_norm, "failed" if share < 1 else "expired", int(tokens * (share % 1))
            )
        unscorable = fault < settings.crashes + settings.unscorable
        return SimulatedRollout(correct, accepted, tokens, grad_sq_norm, "unscorable" if unscorable else None, tokens)

    def _age(self, version: int) -> int:
        """Return the index of a version in the lists that are kept by version."""
        if self.settings.drift == 0:
            return 0
        while len(self._acceptance) <= version:
            p = self._acceptance[-1]
            odds = p / (1 - p) * np.exp(self.settings.drift * self._drift.standard_normal(len(p)))
            p = (odds / (1 + odds)).clip(MAX_CERTAIN, 1 - MAX_CERTAIN)
            self._acceptance.append(p)
            self._rates.append(p.tolist())
        return version

    def _truth(self, version: int) -> Truth:
        p, grad_sq_norm, signal = self._acceptance[self._age(version)], self.energy, self.settings.signal
        size = np.sqrt(signal * grad_sq_norm)
        if self.settings.coefficient != "raft":
            success, failure, target = (1 - p) * size, -p * size, p * (1 - p) * size
            variance = p * (1 - p) * grad_sq_norm
        else:
            success, failure, target = size, -size * np.minimum(1, p / (1 - p)), size
            variance = grad_sq_norm / (p + self.settings.damping / p)
        if self.settings.coefficient == "reinforce":
            variance = p * grad_sq_norm
        cost = self._length * (p * self._shorter + 1 - p)
        return Truth(p, success, failure, grad_sq_norm - success**2, grad_sq_norm - failure**2, target, variance, cost)


def _mean_one(logs: Floats) -> Floats:
    """Return log-normal numbers scaled to a sample mean of 1, so that costs differ but their total does not."""
    numbers = np.exp(logs)
    return np.asarray(numbers / numbers.mean())


def _log_normal(rng: np.random.Generator, sd: float, count: int) -> Floats:
    """Return log-normal numbers with an expected value of 1."""
    return rng.lognormal(-(sd**2) / 2, sd, count)


def _in_blocks(draw: Callable[[int], Floats]) -> Iterator[float]:
    while True:
        yield from draw(BLOCK).tolist()
