"""Batches of the real allocator on a frozen policy, and the errors of their gradients. Nothing here asks the allocator
for a variance: an error is the distance between the estimate from its coefficients and the exact gradient."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import count
from typing import NamedTuple

import numpy as np

from benchmarks.variance_target.frozen import Responses
from gvm_stream.allocator import Disposition, Features, OnlineAllocator, Scored, Settings
from gvm_stream.allocator.arrays import Floats
from gvm_stream.producers.grad_norm_proxy import grad_sq_norm_proxy

UNIFORM = 8
EPOCHS = 6


class Exact:
    """A prompt's gradients, each as its factors [K] on the scores of the distinct responses."""

    def __init__(self, responses: Responses) -> None:
        self.responses, self.scores, p = responses, responses.scores, responses.pass_rate
        self.products = self.scores @ self.scores.T
        self.gradient = responses.probabilities * responses.rewards
        self.log_gradient = self.gradient / (p or 1)
        self.proxies = [grad_sq_norm_proxy(one) for one in responses.logprobs]
        signal, norms = self.squared(self.gradient), responses.probabilities * self.products.diagonal()
        self.terms = norms @ (responses.rewards - p) ** 2 - signal, p * (1 - p) * norms.sum() + signal

    def squared(self, factors: Floats) -> float:
        return float(factors @ self.products @ factors)

    def stream(self, rng: np.random.Generator) -> Iterator[int]:
        while True:
            yield from rng.choice(len(self.gradient), 64, p=self.responses.probabilities).tolist()


def fixed_variance(prompts: Sequence[Exact], sizes: Floats | float) -> float:
    """Return the exact variance of leave-one-out groups of these sizes, summed over the prompts."""
    first, second = np.array([prompt.terms for prompt in prompts]).T
    return float((first / sizes + second / (sizes * (sizes - 1))).sum())


class Epochs(NamedTuple):
    """Sums over the prompts for each epoch, [EPOCHS, ...]."""

    error: Floats
    """Squared errors. Groups are independent, so these add up."""
    tokens: Floats
    rollouts: Floats
    deviation: Floats
    """The estimate less the exact gradient, [EPOCHS, D]."""


def draw(prompts: Sequence[Exact], settings: Settings, seed: int) -> Epochs:
    """Run a new allocator. It gets what it gets in a run: labels, token ids, rewards, lengths and proxies of norms."""
    allocator, rng = OnlineAllocator(settings, seed=seed), np.random.default_rng(seed)
    allocator.add(ids := [*map(str, range(len(prompts)))])
    if settings.learns:
        labels, tokens = zip(*(prompt.responses[:2] for prompt in prompts), strict=True)
        allocator.describe(ids, Features(labels={"kind": labels}, tokens=tokens))
    streams, steps, rows = (
        [prompt.stream(child) for prompt, child in zip(prompts, rng.spawn(len(ids)), strict=True)],
        count(),
        [],
    )
    for _ in range(EPOCHS):
        errors = [-(one.log_gradient if settings.coefficient == "raft" else one.gradient) for one in prompts]
        drawn, before = {}, allocator.account.generated
        for _ in range(len(prompts) // settings.prompts_per_step):
            step = next(steps)
            while (groups := allocator.batch(step)) is None:
                for item in allocator.ask(4096, step):
                    prompt, k = prompts[int(item.prompt)], next(streams[int(item.prompt)])
                    reward, length = float(prompt.responses.rewards[k]), int(prompt.responses.tokens[k])
                    outcome = Scored(
                        reward=reward, tokens=length, seconds=0, oldest_version=step, energy=prompt.proxies[k]
                    )
                    allocator.tell(item.rollout_id, item.attempt, outcome)
                    drawn[item.rollout_id] = k
            for group in groups:
                for member in group.members:
                    errors[int(group.prompt)][drawn[member.rollout_id]] += group.weight * member.coefficient
            allocator.commit(step, step + 1, {Disposition.TRAINED: [m.rollout_id for g in groups for m in g.members]})
        deviation = sum(error @ prompt.scores for prompt, error in zip(prompts, errors, strict=True))
        rows.append(
            (sum(map(Exact.squared, prompts, errors)), allocator.account.generated - before, len(drawn), deviation)
        )
    return Epochs(*map(np.array, zip(*rows, strict=True)))
