"""The estimator under a variance target, and the formulas of its variance, against enumeration."""

from itertools import product

import numpy as np
import pytest

from gvm_stream.allocator.adaptive.baseline import PriorBaseline
from gvm_stream.allocator.adaptive.rule import SLACK, TargetRule
from gvm_stream.allocator.adaptive.variance import PromptEvidence
from gvm_stream.allocator.coefficients import rloo, weighted_rloo
from gvm_stream.allocator.statistics.sampling_variance import SampledGroup
from tests.support.adaptive_rule import bandit, ends
from tests.support.allocator_host import scored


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


@pytest.mark.essential
@pytest.mark.parametrize("rewards", [(1, 0, 0), (7, 7, -3), (0.9, 0.3, -2)])
@pytest.mark.parametrize("prior", [(0.5, 0.5), (0.05, 3), (9, 0.2)])
def test_the_gradient_is_exact_under_a_wrong_prior_in_groups_of_one_to_six(prior, rewards):
    rewards, sizes = np.array(rewards, float), set()
    chances, scores, gradient = bandit(0, rewards)
    outcomes = [scored(r, tokens=t, energy=e) for r, t, e in zip(rewards, (3, 40, 10), (9, 0.1, 1), strict=True)]
    evidence = PromptEvidence(*prior, 10, 1, 1, 1, 1, 0, 1, 1)
    for scale, (norm_ratio, binary) in product((1, 12, 25, 40), ((1, False), (0.3, False), (0.3, True))):
        baseline = PriorBaseline(*prior, -1.0, 2.5, norm_ratio, binary)
        rule, mean = TargetRule(evidence, (1, 0.5, 0.7, 0.3, 0.2), scale, 1, 6, True, -0.3, baseline), np.zeros(3)
        for path, progress in ends(rule, outcomes):
            coefficients = baseline.coefficients(rewards[path], rewards[path] >= 0.5, progress.weights)
            mean += chances[path].prod() * coefficients @ scores[path]
            sizes.add(len(path))
        assert mean == pytest.approx(gradient, abs=1e-12)
    assert 1 in sizes
    assert len(sizes) > 2


@pytest.mark.parametrize(("size", "k"), [(1, 1), (2, 1), (3, 1), (1, 0.6), (2, 0.6)])
def test_in_a_small_group_the_baseline_is_the_posterior_mean_without_the_rollout_weighted_by_norms(size, k):
    for won in map(np.array, product((0, 1), repeat=size)):
        found = PriorBaseline(2, 3, -1.0, 4.0, k).coefficients(4.0 * won - 1, won > 0, [1 / size] * size)
        p = (2 + won.sum() - won) / (4 + size)
        assert found == pytest.approx(4 * (won - k * p / (k * p + 1 - p)) / size)


@pytest.mark.parametrize("prior", [(3, 3), (3, 2)])
def test_in_a_larger_group_the_baseline_is_the_linear_one_with_the_least_variance(prior):
    rng, k = np.random.default_rng(0), 0.5
    won = rng.random((6, 200_000)) < rng.beta(*prior, 200_000)
    slope, low = np.polyfit(won[1:].mean(0), won[0], 1, w=np.where(won[0], k, 1) ** 0.5)
    assert PriorBaseline(*prior, 0, 1, k).endpoints(5) == pytest.approx((low, low + slope), abs=0.01)


@pytest.mark.parametrize("k", [1, 0.67, 0.1])
@pytest.mark.parametrize("size", [1, 2, 8])
def test_the_baseline_of_a_solved_prompt_is_just_below_the_reward_of_a_success_whatever_the_norms(size, k):
    found = PriorBaseline(200, 0.5, 0, 1, k).coefficients([1.0] * size, [True] * size, [1 / size] * size)
    assert 0 < found.sum() <= 0.5 / (200 * k + 0.5) + 1e-12


def test_among_rewards_of_two_values_an_odd_one_changes_only_its_own_advantage():
    baseline = PriorBaseline(1, 1, 0, 1, binary=True)
    usual, odd = (baseline.coefficients([1, failure], [True, False], [0.5, 0.5]) for failure in (0, -20))
    assert odd - usual == pytest.approx([0, -10])


@pytest.mark.parametrize("weights", [[1.0], [0.5, 0.5], [0.5, 0.25, 0.25]])
def test_only_the_expected_outcome_of_a_nearly_hopeless_prompt_has_no_gradient(weights):
    baseline, size = PriorBaseline(0.3, 5, 0.1, 0.7 - 0.1), len(weights)
    assert not baseline.coefficients([0.1] * size, [False] * size, weights).any()
    assert (baseline.coefficients([0.7] * size, [True] * size, weights) > 0).all()


def test_a_stored_plan_keeps_its_higher_bound_for_a_baseline_of_zero():
    stored, new = (PriorBaseline(20, 80, 0, 1, min_coefficient=least).endpoints(0)[0] for least in (0.3, 0))
    assert (stored, new) == (0, pytest.approx(0.2))


def test_without_a_target_a_group_gets_a_further_round_only_for_a_large_surprise():
    def size(slack, norm):
        rule = TargetRule(
            PromptEvidence(2, 2, 10, 9, 1, 0.25, 1, 0, 1, 1), (0, 0, 1, 0, 0), 6, 1, 32, True, 0, slack=slack
        )
        progress = rule.read([scored(energy=norm)] * rule.read(()).round_end)
        assert progress.round_end > 2 or progress.variance_ratio <= 1
        return progress.round_end

    assert [size(0, norm) for norm in (1, 2, 4)] == [2, 3, 3]
    assert [size(SLACK, norm) for norm in (1, 2, 4)] == [2, 2, 3]


@pytest.mark.parametrize("size", [2, 3])
def test_a_group_with_a_prior_baseline_tells_its_own_variance_and_that_of_equal_pairs(size):
    rewards, weights, baseline = np.array([1.0, 0, 0]), np.full(size, 1 / size), PriorBaseline(2, 1, 0.0, 1.0)
    (chances, scores, gradient), found, exact = bandit(1, rewards), np.zeros(2), np.zeros(2)
    for path in map(list, product(range(3), repeat=size)):
        coefficients = baseline.coefficients(rewards[path], rewards[path] > 0, weights)
        group = SampledGroup(coefficients, rewards[path], rewards[path] > 0, (2, 1), weights, 1.0)
        found += chances[path].prod() * np.array(group.by_products(scores[path] @ scores[path].T, 2))
        estimates = coefficients @ scores[path], rloo(rewards[path[:2]]) @ scores[path[:2]]
        exact += chances[path].prod() * np.square(estimates - gradient).sum(1)
    assert found == pytest.approx(exact)


@pytest.mark.parametrize(("size", "k", "tolerance"), [(4, 0, 1e-9), (4, 0.3, 0.1), (6, 0.3, 0.1), (6, 1, 0.1)])
def test_a_larger_group_tells_its_variance_by_its_spread_which_is_never_negative(size, k, tolerance):
    rewards, weights, baseline = np.array([1.0, 0, 0]), np.full(size, 1 / size), PriorBaseline(2, 2, 0.0, 1.0, k)
    (chances, scores, gradient), found, exact = bandit(1, rewards), 0.0, 0.0
    for path in map(list, product(range(3), repeat=size)):
        coefficients = baseline.coefficients(rewards[path], rewards[path] > 0, weights)
        group = SampledGroup(coefficients, rewards[path], rewards[path] > 0, (2, 2), weights, 1.0)
        variance, _ = group.by_products(scores[path] @ scores[path].T, 2)
        assert variance > -1e-12
        found += chances[path].prod() * variance
        exact += chances[path].prod() * np.square(coefficients @ scores[path] - gradient).sum()
    assert found == pytest.approx(exact, rel=tolerance)


@pytest.mark.parametrize("size", [2, 3])
def test_repeated_successes_tell_the_variance_without_a_baseline_from_norms_alone(size):
    rewards = np.array([1.0, 0, 0])
    (chances, scores, gradient), found, exact = bandit(1, rewards), 0.0, 0.0
    for path in map(list, product(range(3), repeat=size)):
        group = SampledGroup(rewards[path] / size, rewards[path], rewards[path] > 0, (1, 1), np.ones(size) / size, 1.0)
        norms = np.square(scores[path]).sum(1)
        found += chances[path].prod() * group.by_norms(norms, 2, 1, group.repeated_signal(norms, np.ones(size)))[0]
        exact += chances[path].prod() * np.square(group.coefficients @ scores[path] - gradient).sum()
    assert found == pytest.approx(exact)


@pytest.mark.parametrize("size", [2, 3, 8])
def test_successes_that_only_seem_equal_get_no_negative_variance_under_a_high_baseline(size):
    """Responses of random words have equal norms if they are equally long."""
    ones = np.ones(size)
    group = SampledGroup(0.2 * ones / size, ones, ones > 0, (8, 2), ones / size, 1.0)
    assert group.by_norms(ones, 2, 1, group.repeated_signal(ones, ones)).variance == pytest.approx(0)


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
