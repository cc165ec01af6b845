"""The error of a policy's gradients, computed from the coefficients that the library gave out and the true values of
the world.

The measurement does not rely on any formula of the library. Given the rewards of a group, its gradient estimate w sum_j
c_j score_j has the variance `noise` = w^2 sum_j c_j^2 sigma^2(class of j) and a known mean along the prompt's
direction. `deviation` is that mean minus the target. The mean of noise + deviation^2 is the exact mean squared error.
The target has weight 1, so a policy that reweights prompts has a larger error. A prompt without a group in a step
counts as the estimate 0.

If only B of the P prompts share a batch, the gradient of the batch is their mean. Each of them then counts P/B times,
and the error includes the random choice of prompts.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

import numpy as np

from gvm_stream.allocator.arrays import Bools, Floats, Ints
from gvm_stream.commands.simulate.drive import SimulatedStep
from gvm_stream.commands.simulate.world import World

BINS = (0.0, 0.05, 0.1, 0.25, 0.5, 1.0)
"""Edges of the difficulty bins, as true acceptance rates."""


@dataclass(frozen=True)
class Measurement:
    """Measurements of T steps on P prompts. Arrays have the shape [T, P] unless stated otherwise. Errors are P times
    those of the mean gradient."""

    noise: Floats
    deviation: Floats
    variance: Floats
    """Variance bound V / (n - offset) with true values, where n is the number of the group's rollouts that are trained
    on. If n - offset is below 1, it counts as 1, which makes policies that leave prompts out look better."""
    rollouts: Ints
    resolved: Bools
    """Whether the group has at least one success."""
    acceptance: Floats
    generated: Floats
    """Tokens per prompt generated up to the end of a step, of any disposition, [T]."""
    prompts: Ints
    """Number of prompts in the batch, [T]."""

    @property
    def whole(self) -> bool:
        """Whether every batch has all prompts."""
        return bool((self.prompts == self.rollouts.shape[1]).all())

    @property
    def error(self) -> float:
        """Mean squared error of the gradient of a step."""
        return float((self.noise + self.deviation**2).mean())

    @property
    def bias_squared(self) -> float:
        """The part of the error that averaging over steps does not reduce. It is estimated without bias from all pairs
        of groups of a prompt, so it may be below 0. It is NaN for a single step, and if batches have only some of the
        prompts."""
        steps = len(self.deviation)
        if steps < 2 or not self.whole:
            return float("nan")
        pairs = self.deviation.sum(0) ** 2 - (self.deviation**2).sum(0)
        return float(pairs.mean()) / (steps * (steps - 1))

    @property
    def bound(self) -> float:
        """Mean of `variance`; NaN if batches have only some of the prompts, whose random choice it leaves out."""
        return float(self.variance.mean()) if self.whole else float("nan")

    @property
    def visit_rollouts(self) -> float:
        """Mean number of rollouts trained on per prompt in the batch."""
        return float(self.rollouts.sum() / self.prompts.sum())

    @property
    def tokens(self) -> float:
        """Generated tokens per prompt and step."""
        return float(self.generated[-1]) / len(self.generated)

    def error_so_far(self) -> Floats:
        """Return the mean squared error [T] of the mean of all gradients up to each step."""
        steps = np.arange(1, len(self.noise) + 1)
        noise, deviation = self.noise.cumsum(0), self.deviation.cumsum(0)
        return np.asarray(((noise + deviation**2) / steps[:, None] ** 2).mean(1))

    def resolved_by_difficulty(self) -> Floats:
        """Return the share of groups with a success [len(BINS) - 1] in each difficulty bin. It is NaN for empty
        bins."""
        where = np.searchsorted(BINS, self.acceptance, side="right").ravel() - 1
        visits = np.bincount(where, minlength=len(BINS) - 1)
        resolved = np.bincount(where, self.resolved.ravel(), minlength=len(BINS) - 1)
        shares: Floats = np.full(len(visits), np.nan)
        return np.divide(resolved, visits, out=shares, where=visits > 0)


def measure(world: World, steps: Iterable[SimulatedStep]) -> Measurement:
    """Measure the batches of a simulation. No batch may have the same prompt twice."""
    rows = [_measure_step(world, step) for step in steps]
    return Measurement(**{name: np.array([row[name] for row in rows]) for name in rows[0]})


def _measure_step(world: World, step: SimulatedStep) -> dict[str, object]:
    """Return one row of each array of `Measurement`."""
    count = world.settings.prompts
    members = [(int(group.prompt), group.weight, member) for group in step.groups for member in group.members]
    prompts = np.array([i for i, _, _ in members], np.int64)
    weights = count / step.prompts * np.array([weight * member.coefficient for _, weight, member in members])
    correct = np.array([step.correct[member.rollout_id] for _, _, member in members], np.bool_)
    accepted = np.array([member.accepted for _, _, member in members], np.float64)
    versions = np.array([member.oldest_version for _, _, member in members], np.int64)

    noise, mean = np.zeros(count), np.zeros(count)
    for version in np.unique(versions):
        of = versions == version
        truth, at, right, weight = world.truth(int(version)), prompts[of], correct[of], weights[of]
        variances = np.where(right, truth.noise_success[at], truth.noise_failure[at])
        noise += np.bincount(at, weight**2 * variances, count)
        mean += np.bincount(at, weight * np.where(right, truth.mean_success[at], truth.mean_failure[at]), count)
    rollouts = np.bincount(prompts, minlength=count)
    truth = world.truth(step.version)
    return {
        "noise": noise,
        "deviation": mean - truth.target,
        "variance": truth.variance / np.maximum(rollouts - world.offset, 1),
        "rollouts": rollouts,
        "resolved": np.bincount(prompts, accepted, count) > 0,
        "acceptance": truth.acceptance,
        "generated": step.generated / count,
        "prompts": step.prompts,
    }


def oracle_over_uniform(world: World, per_prompt: float, min_rollouts: int, max_rollouts: int) -> float:
    """Return the bound of the best allocation over that of the uniform one for the same tokens, by the true values.

    The best numbers follow n_i - offset ~ sqrt(V_i / c_i) (Neyman 1934, with costs). Fractions are allowed, and the
    limits are the same.
    """
    truth = world.truth(0)
    shape = np.sqrt(truth.variance / truth.cost)
    budget = per_prompt * truth.cost.sum()
    low, high = 0.0, (max_rollouts - world.offset) / shape.min()
    for _ in range(100):
        middle = (low + high) / 2
        rollouts = (middle * shape + world.offset).clip(min_rollouts, max_rollouts)
        low, high = (middle, high) if (rollouts * truth.cost).sum() < budget else (low, middle)
    oracle = (truth.variance / (rollouts - world.offset)).mean()
    return float(oracle / (truth.variance / (per_prompt - world.offset)).mean())
