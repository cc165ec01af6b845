"""Batches of the real allocator on a frozen policy, and the errors of their gradients. Nothing here asks the allocator
for a variance: an error is the distance between the estimate from its coefficients and the exact gradient."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from benchmarks.quality.variance_target.frozen import Responses
from gvm_stream.allocator import ClosedGroup, Disposition, Features, OnlineAllocator, Scored, Settings
from gvm_stream.allocator.arrays import Floats, Ints
from gvm_stream.allocator.coefficients import raft, rloo
from gvm_stream.allocator.statistics.grad_norm_proxy import grad_sq_norm_proxy

UNIFORM = 8
EPOCHS = 5
MAX_GROUP = 512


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

    def estimate(self, responses: Ints, coefficients: Floats) -> Floats:
        return np.bincount(responses, coefficients, len(self.gradient))

    def errors(self, responses: Ints, group: ClosedGroup | None, size: int) -> tuple[float, float, float, Floats]:
        """Return the first fields of `Epochs`, for a group whose rollouts were `responses`."""
        members, rewards = group.members if group else (), self.responses.rewards
        used = responses[[member.index for member in members]]
        error = self.estimate(used, [member.coefficient for member in members]) - self.gradient
        uniform = self.estimate(responses[:size], rloo(rewards[responses[:size]])) - self.gradient
        accepted = self.estimate(used, raft(rewards[used])) - self.log_gradient
        return self.squared(error), self.squared(uniform), self.squared(accepted), error @ self.scores


def fixed_variance(prompts: Sequence[Exact], sizes: Floats | float) -> float:
    """Return the exact variance of leave-one-out groups of these sizes, summed over the prompts."""
    first, second = np.array([prompt.terms for prompt in prompts]).T
    return float((first / sizes + second / (sizes * (sizes - 1))).sum())


class Epochs(NamedTuple):
    """Sums over the prompts, [seeds, epochs]. Groups are independent, so their squared errors add up."""

    error: Floats
    luck: Floats
    """Squared error of equal groups of the same rollouts, less its expectation: a control variate for `error`."""
    raft_error: Floats
    """Squared error of GVM's estimator on the same groups: the mean score of the accepted rollouts, for grad log p."""
    deviation: Floats
    """The estimate less the exact gradient, [seeds, epochs, D]."""
    tokens: Floats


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
            outcome = Scored(reward=reward, tokens=tokens, seconds=0, oldest_version=step, energy=prompt.proxies[k])
            allocator.tell(item.rollout_id, item.attempt, outcome)
    allocator.commit(step, step + 1, {Disposition.TRAINED: [m.rollout_id for g in groups for m in g.members]})
    return groups


def draw(prompts: Sequence[Exact], settings: Settings, seeds: Sequence[int]) -> Epochs:
    """Run new allocators."""
    rows = []
    for seed in seeds:
        allocator, rng = started(prompts, settings, seed), np.random.default_rng(seed)
        rows.append([*zip(*(_epoch(prompts, allocator, rng) for _ in range(EPOCHS)), strict=True)])
    return Epochs(*map(np.array, zip(*rows, strict=True)))


def _epoch(prompts: Sequence[Exact], allocator: OnlineAllocator, rng: np.random.Generator) -> tuple:
    drawn = [rng.choice(len(one.gradient), MAX_GROUP, p=one.responses.probabilities) for one in prompts]
    closed, before, size = {}, allocator.account.generated, round(allocator.settings.control_rollouts)
    for _ in range(len(prompts) // allocator.settings.prompts_per_step):
        closed |= {int(group.prompt): group for group in play(prompts, allocator, drawn)}
    errors = (prompt.errors(drawn[i], closed.get(i), size) for i, prompt in enumerate(prompts))
    error, uniform, *others = map(sum, zip(*errors, strict=True))
    return error, uniform - fixed_variance(prompts, size), *others, allocator.account.generated - before
