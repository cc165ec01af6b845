"""Rewards as people write them, on prompts with known pass rates, and the error of the adaptive rule's gradient.

Responses have orthogonal gradients, whose squared norms are proportional to their lengths.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from random import Random
from typing import NamedTuple

import numpy as np

from gvm_stream.allocator import Disposition, OnlineAllocator, Rollouts, Scored, Settings, Unscorable
from gvm_stream.allocator.adaptive.baseline import PriorBaseline
from gvm_stream.allocator.types import Outcome

NORM_RATIO = 0.67
"""Squared norm per token of a success over that of a failure."""


class Response(NamedTuple):
    task: int
    """0 for a quarter of the prompts, and 1 for the others."""
    right: bool
    tokens: int
    chance: float
    """A further uniform random number."""


REWARDS: dict[str, Callable[[Response], float | None]] = {
    "pass or fail": lambda r: r.right,
    "scales by task": lambda r: r.right * (100 if r.task else 1),
    "offsets by task": lambda r: r.right + 10 * r.task,
    "signs by task": lambda r: 2 * r.right - 1 if r.task else r.right,
    "format and correctness": lambda r: r.right + 0.5 * (r.chance < 0.8),
    "length penalty": lambda r: r.right - r.tokens / 1000,
    "rare outliers": lambda r: -20 if r.chance < 0.01 else r.right,
    "very rare outliers": lambda r: -20 if r.chance < 0.002 else r.right,
    "missing verdicts": lambda r: None if r.right and r.chance < 0.2 else r.right,
    "truncation": lambda r: r.right,
}
PASS_RATES = 0.01, 0.1, 0.5, 0.9, 0.99


def outcome_of(kind: str, task: int, rate: float, rng: Random, version: int = 0) -> Outcome:
    right, tokens = rng.random() < rate, 100 + int(200 * rng.random())
    if kind == "truncation" and tokens >= 280:
        return Scored(
            reward=0, success=False, truncated=True, tokens=280, grad_sq_norm=280, seconds=0, oldest_version=version
        )
    if (reward := REWARDS[kind](Response(task, right, tokens, rng.random()))) is None:
        return Unscorable(reason="", tokens=tokens, seconds=0)
    norm = tokens * (NORM_RATIO if right else 1)
    return Scored(
        reward=float(reward), success=right, tokens=tokens, grad_sq_norm=norm, seconds=0, oldest_version=version
    )


def error_per_token(kind: str, rate: float, seed: int, prompts: int, batches: int, concentration: float = 4.0) -> float:
    """Return the squared error times the tokens of the adaptive rule without a curriculum, over that of leave-one-out
    groups of four. Pass rates are Beta with the mean `rate`. The first quarter of the batches is left out.

    A group counts with its expected error, given its size and its baseline, so that rare outcomes add no noise."""
    rates = np.random.default_rng(seed).beta(concentration * rate, concentration * (1 - rate), prompts).tolist()
    budget = {"prompts_per_step": 64, "budget": Rollouts(rollouts=2), "max_lag": 0, "truncated_last": True}
    allocator = OnlineAllocator(Settings(policy="adaptive", options={"curriculum": 0}, **budget), seed=seed)
    allocator.add(map(str, range(prompts)))
    rng, found = Random(seed), np.zeros(4)
    for step in range(batches):
        while items := allocator.ask(1000, step):
            for item in items:
                i = int(item.prompt)
                allocator.take(item.rollout_id, item.attempt, outcome_of(kind, i % 4 > 0, rates[i], rng, step))
        groups = allocator.batch(step)
        for group in groups if step >= batches // 4 else ():
            i, size, weight = int(group.prompt), len(group.members), group.weight
            if size < 2 and group.shadow:  # it has lost the other verdicts, so its tokens give no gradient
                assert not any(member.coefficient for member in group.members)
                found[1] += size
                continue
            baseline = allocator._scheduler.groups[group.group].target_rule.baseline
            moments = _moments(kind, i % 4 > 0) @ [1 - rates[i], rates[i]]
            ours, fours = _error(moments, size, baseline), _error(moments, 4, PriorBaseline(1, 1, 0, 0))
            found += weight**2 * ours, size, weight * fours, weight * 4
        allocator.commit(step, step + 1, {Disposition.TRAINED: [m.rollout_id for g in groups for m in g.members]})
    return found[0] * found[1] / (found[2] * found[3])


@cache
def _moments(kind: str, task: int) -> np.ndarray:
    """Return the means of x x' and of x x' |g|^2 for x = (1, reward, success), given a wrong and a right answer."""
    found = []
    for right in (0, 1):
        outcomes = [outcome_of(kind, task, right, Even(number)) for number in range(2000)]
        rows = np.array([(1, o.reward, o.success, o.grad_sq_norm) for o in outcomes if isinstance(o, Scored)], float)
        x, norms = rows[:, :3], rows[:, 3]
        found.append([x.T @ x / len(outcomes), x.T * norms @ x / len(outcomes)])
    return np.moveaxis(found, 0, -1)


class Even:
    """Stands in for `Random`, with numbers that are evenly spread over successive instances."""

    def __init__(self, number: int) -> None:
        self._numbers = iter([0.5, number * 0.618034 % 1, (number + 0.5) / 2000])

    def random(self) -> float:
        return next(self._numbers)


def _error(moments: np.ndarray, size: int, baseline: PriorBaseline) -> float:
    """Return the expected squared error of a group of this size. A rollout's baseline is the mean of y . x over the
    others, and the coefficients of some fixed groups tell y."""
    plain, by_norm = moments / moments[0, 0, 0]
    first = [size * baseline.coefficients([0.0] * size, [won] * size, [1 / size] * size)[0] for won in (False, True)]
    y = np.array([-first[0], size > 1 and not baseline.binary, first[0] - first[1]])
    advantage = np.array([-(mean := y @ plain[0]), 1, 0])
    return (advantage @ by_norm @ advantage + (y @ plain @ y - mean**2) / max(size - 1, 1) * by_norm[0, 0]) / size
