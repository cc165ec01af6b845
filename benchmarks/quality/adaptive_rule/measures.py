"""Runs of the real allocator on a pool, and what their batches are worth."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

import numpy as np

from benchmarks.quality.adaptive_rule.pools import KnownPrompt, Pool
from gvm_stream.allocator import ClosedGroup, Disposition, OnlineAllocator, Rollouts, Scored, Settings
from gvm_stream.allocator.arrays import Floats
from gvm_stream.allocator.open_group import OpenGroup

DEAD = 0.03
BATCH = 256
"""Number of rollouts in a batch."""


class Sampled(NamedTuple):
    group: ClosedGroup
    plan: OpenGroup
    prompt: KnownPrompt
    norms: list[float]


def batches(pool: Pool, steps: int, seed: int, batch: int = BATCH, **settings: object) -> Iterator[list[Sampled]]:
    """Yield the groups of each batch. For one seed, a prompt gives the same responses whatever the settings are."""
    given = {"policy": "adaptive", "prompts_per_step": batch // 2, "budget": Rollouts(rollouts=2), "max_lag": 0}
    allocator = OnlineAllocator(Settings(**given | settings), seed=seed)
    allocator.add(ids := [*map(str, range(len(pool.prompts)))])
    if pool.features:
        allocator.describe(ids, pool.features)
    draws, asked = np.random.default_rng(seed).random((len(ids), 512), np.float32), [0] * len(ids)
    for step in range(steps):
        norms = {}
        while items := allocator.ask(4 * batch, step):
            for item in items:
                prompt = pool.prompts[i := int(item.prompt)]
                k = int(prompt.probabilities.cumsum()[:-1].searchsorted(draws[i, asked[i] % draws.shape[1]], "right"))
                asked[i] += 1
                norms[item.rollout_id], reward, tokens = (
                    prompt.norms[k],
                    float(prompt.rewards[k]),
                    int(prompt.tokens[k]),
                )
                outcome = Scored(
                    reward=reward, tokens=tokens, seconds=0, oldest_version=step, grad_sq_norm=prompt.proxies[k]
                )
                allocator.take(item.rollout_id, item.attempt, outcome)
        groups, plans = allocator.batch(step), allocator._scheduler.groups
        yield [
            Sampled(one, plans[one.group], pool.prompts[int(one.prompt)], [norms[m.rollout_id] for m in one.members])
            for one in groups
        ]
        allocator.commit(step, step + 1, {Disposition.TRAINED: list(norms)})


class Signal(NamedTuple):
    gain: float
    """p (1 - p) per token, or its ratio to that of uniform sampling."""
    dead: float
    """Share of the tokens on prompts whose pass rate is within `DEAD` of 0 or 1."""


def signal(pool: Pool, steps: int, seed: int, **settings: object) -> Signal:
    """Return the signal of a run, relative to uniform sampling."""
    groups = [one for batch in batches(pool, steps, seed, **settings) for one in batch]
    gain, dead = signal_per_token([one.prompt for one in groups], np.array([len(one.norms) for one in groups]))
    return Signal(gain / signal_per_token(pool.prompts, np.ones(len(pool.prompts))).gain, dead)


def signal_per_token(prompts: list[KnownPrompt], rollouts: Floats) -> Signal:
    rates, costs = np.array([(prompt.pass_rate, prompt.cost) for prompt in prompts]).T
    dead, tokens = np.minimum(rates, 1 - rates) < DEAD, rollouts * costs
    return Signal(rollouts @ (rates * (1 - rates)) / tokens.sum(), tokens @ dead / tokens.sum())


class Noise(NamedTuple):
    """Squared error times tokens of the batches without a curriculum, over that of leave-one-out groups of eight."""

    sampled: float
    """From the coefficients of the rollouts that were sampled, as if their gradients were orthogonal."""
    expected: float
    """From the expectation of each group, given its size and its baseline. It includes the variance between prompts,
    and depends much less on the seed."""
    trained: float
    """Share of the tokens that are trained on."""
    size: float
    """Mean number of rollouts in a group."""


def noise(pool: Pool, steps: int, seed: int, batch: int = BATCH, **settings: object) -> Noise:
    """Measure the last three quarters of a run."""
    rows = []
    for groups in [*batches(pool, steps, seed, batch, options={"curriculum": 0}, **settings)][steps // 4 :]:
        for group, plan, prompt, norms in groups:
            n, squares = len(norms), np.square([member.coefficient for member in group.members])
            tokens, weight = np.array([member.tokens for member in group.members]), group.weight**2
            errors = weight * squares @ norms, weight * _second_moment(prompt, n, *_baseline(plan, n))
            rows.append((*errors, tokens.sum(), n * prompt.cost, tokens @ (squares > 0), n))
    sampled, expected, tokens, cost, trained, size = np.mean(rows, axis=0)
    orthogonal, whole, fixed_cost = np.mean(
        [
            (_second_moment(one._replace(signal=0), 8, 0, 1), _second_moment(one, 8, 0, 1), 8 * one.cost)
            for one in pool.prompts
        ],
        axis=0,
    )
    return Noise(
        sampled * tokens / (orthogonal * fixed_cost), expected * cost / (whole * fixed_cost), trained / tokens, size
    )


def _baseline(plan: OpenGroup, size: int) -> tuple[float, float]:
    """Return the baselines of a rollout if all others of the group fail, and if all succeed."""
    if not (plan.target_rule and plan.target_rule.baseline):
        return 0.0, 1.0
    of, weights = plan.target_rule.baseline.coefficients, [1 / size] * size
    return -size * of([0.0] * size, [False] * size, weights)[0], 1 - size * of([1.0] * size, [True] * size, weights)[0]


def _second_moment(prompt: KnownPrompt, size: int, low: float, high: float) -> float:
    """Return the expected squared gradient of a group, whose baseline is linear in the other rewards."""
    p, others, norms = prompt.pass_rate, max(size - 1, 1), prompt.probabilities * prompt.norms
    squared_advantages = (prompt.rewards - low - (high - low) * p) ** 2 + (high - low) ** 2 * p * (1 - p) / others
    return (norms @ squared_advantages + (size - 1) * (1 + ((high - low) / others) ** 2) * prompt.signal) / size
