"""Batches of the real allocator on a frozen policy, and the errors of their gradients. Nothing here asks the allocator
for a variance: an error is the distance between the estimate from its coefficients and the exact gradient."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from benchmarks.quality.variance_target.frozen import Responses
from gvm_stream.allocator import ClosedGroup, Disposition, Features, OnlineAllocator, Scored, Settings
from gvm_stream.allocator.arrays import Floats, Ints
from gvm_stream.allocator.statistics.grad_norm_proxy import grad_sq_norm_proxy


class Exact:
    """A prompt's gradients, each as its factors [K] on the scores of the distinct responses."""

    def __init__(self, responses: Responses) -> None:
        self.responses, self.scores, p = responses, responses.scores, responses.pass_rate
        self.products = self.scores @ self.scores.T
        self.gradient = responses.probabilities * responses.rewards
        self.proxies = [grad_sq_norm_proxy(one) for one in responses.logprobs]
        signal, norms = self.squared(self.gradient), responses.probabilities * self.products.diagonal()
        self.terms = norms @ (responses.rewards - p) ** 2 - signal, p * (1 - p) * norms.sum() + signal

    def squared(self, factors: Floats) -> float:
        return float(factors @ self.products @ factors)

    def estimate(self, responses: Ints, coefficients: Floats) -> Floats:
        return np.bincount(responses, coefficients, len(self.gradient))


def fixed_variance(prompts: Sequence[Exact], sizes: Floats | float) -> float:
    """Return the exact variance of leave-one-out groups of these sizes, summed over the prompts."""
    first, second = np.array([prompt.terms for prompt in prompts]).T
    return float((first / sizes + second / (sizes * (sizes - 1))).sum())


def started(prompts: Sequence[Exact], settings: Settings, seed: int) -> OnlineAllocator:
    """Return a new allocator that knows what it would in a run: labels and token ids."""
    allocator = OnlineAllocator(settings, seed=seed)
    allocator.add(ids := [*map(str, range(len(prompts)))])
    if settings.learns:
        labels, tokens = zip(*(prompt.responses[:2] for prompt in prompts), strict=True)
        allocator.describe(ids, Features(labels={"kind": labels}, tokens=tokens))
    return allocator


def play(prompts: Sequence[Exact], allocator: OnlineAllocator, drawn: Sequence[Ints]) -> Sequence[ClosedGroup]:
    """Sample and commit a batch. `drawn` has the responses that each prompt gives, in their order."""
    step = allocator.committed_steps
    while (groups := allocator.batch(step)) is None:
        for item in allocator.ask(4096, step):
            prompt, k = prompts[int(item.prompt)], drawn[int(item.prompt)][item.index]
            reward, tokens = float(prompt.responses.rewards[k]), int(prompt.responses.tokens[k])
            outcome = Scored(
                reward=reward, tokens=tokens, seconds=0, oldest_version=step, grad_sq_norm=prompt.proxies[k]
            )
            allocator.tell(item.rollout_id, item.attempt, outcome)
    allocator.commit(step, step + 1, {Disposition.TRAINED: [m.rollout_id for g in groups for m in g.members]})
    return groups
