"""The draw of the groups to measure, on batches with heavy-tailed gradient norms whose true variances are known."""

import numpy as np
import pytest

from gvm_stream.allocator.coefficients import rloo
from gvm_stream.allocator.statistics.sampling_variance import SampledGroup
from gvm_stream.broker.history.variance import pooled
from gvm_stream.learner.variance.measured_groups import GroupSampler, predicted_variances

GROUPS, TRUE_RATIO = 32, 0.4


def run(rng, batches, budget, growth=1.0):
    """Real norms are the predicted ones, times an error, and times `TRUE_RATIO` for the rule's groups."""
    sampler, found = GroupSampler(), []
    for scale in np.geomspace(1, growth, batches):
        predicted = scale * rng.lognormal(0, 1.2, (GROUPS, 1)) * rng.exponential(1, (GROUPS, 2))
        real = 50 * predicted * rng.lognormal(0, 0.8, (GROUPS, 2)) * (TRUE_RATIO, 1)
        draw = sampler.draw(predicted, rng.integers(1, 4, GROUPS), budget, rng.integers(2**32))
        found.append(draw.estimate(real[draw.drawn], np.diag(real[draw.drawn, 0])))
    return found


@pytest.mark.parametrize(("batches", "budget", "growth"), [(10, 4, 1), (60, 0.5, 1), (60, 4, 1), (60, 4, 100)])
def test_the_interval_covers_the_true_variance(batches, budget, growth):
    rng = np.random.default_rng(0)
    found = [pooled(0.5, None, run(rng, batches, budget, growth)) for _ in range(100)]
    assert sum(abs(one.measured - TRUE_RATIO) <= one.margin for one in found if one.margin) >= 90


def test_a_few_groups_a_batch_measure_the_variance_within_a_quarter():
    measured = run(np.random.default_rng(0), 170, 4)
    found = pooled(0.5, None, measured)
    assert found.margin < found.measured / 4
    assert found.groups < 170 * GROUPS / 8
    assert found.between_prompts == pytest.approx(0)


def test_the_estimates_of_a_batch_are_unbiased():
    rng = np.random.default_rng(0)
    predicted, gradients = rng.lognormal(0, 1, (6, 2)), rng.normal(1, 1, (6, 3))
    real, products = predicted * rng.lognormal(0, 0.5, (6, 2)), gradients @ gradients.T
    found = []
    for seed in range(4000):
        draw = GroupSampler().draw(predicted, np.arange(1.0, 7), 7, seed)
        one = draw.estimate(real[draw.drawn], products[np.ix_(draw.drawn, draw.drawn)])
        found.append((one.sampling, one.uniform, one.sampling + one.between_prompts))
    assert np.mean(found, 0) == pytest.approx([*real.sum(0), 6 * gradients.var(0, ddof=1).sum()], rel=0.06)


def test_groups_without_a_variance_are_never_drawn():
    predicted = np.array([[0, 0], [1, 0], [0, 0], [0, 1e-9]])
    assert GroupSampler().draw(predicted, np.ones(4), 1e6, 0).drawn.tolist() == [1, 3]
    assert GroupSampler().draw(0 * predicted, np.ones(4), 1e6, 0) is None


@pytest.mark.parametrize("rewards", [(0, 1), (0.3, 0.1), (0.1, 0.1, 0.1), (1, 1, 0, 1), (-2, 5, 0.5, 0, 1)], ids=str)
@pytest.mark.parametrize("uniform_size", [2, 8])
def test_the_rough_prediction_is_near_the_full_one(rewards, uniform_size):
    rewards, norms = np.array(rewards, float), np.arange(1.0, len(rewards) + 1)
    full = SampledGroup(rloo(rewards), rewards, rewards > 0.5, (1, 1)).by_norms(norms, uniform_size, 1)
    rough = predicted_variances([*zip(rloo(rewards), rewards, norms, strict=True)], 0.5, 1.0, uniform_size)
    assert rough == pytest.approx((full.variance, sum(full.uniform)), rel=0.3, abs=0)
