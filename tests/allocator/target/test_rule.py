"""The estimator under a variance target, and the formulas of its variance, against enumeration."""

from itertools import product

import numpy as np
import pytest

from gvm_stream.allocator.coefficients import rloo, weighted_rloo
from gvm_stream.allocator.statistics.sampling_variance import SampledGroup
from gvm_stream.allocator.target.rule import PromptEvidence, TargetRule
from tests.support.allocator_host import scored


def bandit(seed, rewards):
    """Return the probabilities of three responses, their scores, and the gradient of the expected reward."""
    chances = np.random.default_rng(seed).dirichlet([2, 2, 2])
    scores = np.eye(3) - chances
    return chances, scores, chances * rewards @ scores


def ends(rule, outcomes, path=()):
    progress = rule.read([outcomes[k] for k in path])
    if progress.wanted == len(path):
        yield list(path), progress
    else:
        for k in range(3):
            yield from ends(rule, outcomes, (*path, k))


@pytest.mark.parametrize("rewards", [(1, 0, 0), (1, 1, 0), (0.9, 0.3, -2), (100.1, 100.2, 100.7)])
@pytest.mark.parametrize("seed", range(2))
def test_the_gradient_is_exact_although_rewards_lengths_and_norms_decide_when_to_stop(seed, rewards):
    rewards = np.array(rewards, float)
    chances, scores, gradient = bandit(seed, rewards)
    outcomes = [scored(r, tokens=t, energy=e) for r, t, e in zip(rewards, (3, 40, 10), (9, 0.1, 1), strict=True)]
    rule = TargetRule(PromptEvidence(0.5, 0.5, 10, 1, 1, 1, 1, 0, 1, 1), (1, 0.5, 0.7, 0.3, 0.2), 15, 2, 6, True)
    weighted, plain, sizes = np.zeros(3), np.zeros(3), set()
    for path, progress in ends(rule, outcomes):
        weighted += chances[path].prod() * weighted_rloo(rewards[path], np.array(progress.weights)) @ scores[path]
        plain += chances[path].prod() * rloo(rewards[path]) @ scores[path]
        sizes.add(len(path))
        assert progress.variance_ratio <= 1 or len(path) == rule.max_rollouts
    assert 2 <= min(sizes) < max(sizes) <= 6
    assert weighted == pytest.approx(gradient, abs=1e-12)
    assert plain != pytest.approx(gradient, rel=0.01)


@pytest.mark.parametrize(("size", "uniform_size"), [(2, 5), (3, 2), (6, 4)])
@pytest.mark.parametrize("rewards", [(1, 0, 0), (3, 3, -1)])
def test_groups_of_one_size_tell_their_own_variance_and_that_of_another_size(size, uniform_size, rewards):
    rewards = np.array(rewards, float)
    chances, scores, gradient = bandit(size, rewards)
    known = 1e9 * chances @ (rewards > 0), 1e9 * chances @ (rewards <= 0)

    def mean(n, figure):
        return sum(chances[path].prod() * np.array(figure(path)) for path in map(list, product(range(3), repeat=n)))

    def estimated(path):
        group = SampledGroup(rloo(rewards[path]), rewards[path], rewards[path] > 0, known)
        return group.by_products(scores[path] @ scores[path].T, uniform_size)

    def error(path):
        return ((rloo(rewards[path]) @ scores[path] - gradient) ** 2).sum()

    assert mean(size, estimated) == pytest.approx([mean(size, error), mean(uniform_size, error)])
