"""The controller of the learning rate and its bounds, for a policy whose KL is a known function of the rate."""

import itertools
import math

import numpy as np
import pytest

from gvm_stream.learner.learning_rate.measured_lr import Movement
from tests.support.simulated_rate import BATCHES, ENTROPY, Run

NOISE = 0.9
"""Standard deviation of the logarithm of a measured KL in real runs."""


@pytest.mark.parametrize("fitting", [2e-6, 5e-6, 1e-4, 3e-3])
def test_the_rate_is_found_within_two_batches_and_never_overshoots(fitting):
    rates = Run(fitting).train(BATCHES).rates
    assert rates[2:] == pytest.approx([fitting] * (BATCHES - 2))
    assert max(rates[1:]) <= 1.001 * fitting


@pytest.mark.parametrize("fitting", [1e-9, 0.1])
def test_an_optimiser_of_any_scale_finds_its_rate_within_eight_batches(fitting):
    assert Run(fitting, optimizer="torch.optim:SGD").train(8).rates[-1] == pytest.approx(fitting)


def test_noisy_measurements_give_a_rate_within_a_factor_of_two_from_few_of_them():
    runs = [Run(1e-4, noise=NOISE, seed=seed).train(BATCHES) for seed in range(200)]
    errors = np.abs(np.log([run.rates[5:] for run in runs]) - math.log(1e-4))
    assert np.quantile(errors, 0.99) < math.log(2)
    assert np.mean([run.measured for run in runs]) < 12


@pytest.mark.parametrize("entropy", [0.005, 0.5, 5.0])
def test_the_entropy_of_a_policy_does_not_change_its_rate(entropy):
    run = Run(1e-4)
    run.entropy = entropy
    assert run.train(BATCHES).rates[-1] == pytest.approx(1e-4)


@pytest.mark.parametrize("batches", [3, 20])
def test_a_policy_that_loses_its_entropy_and_hardly_moves_gets_less_than_twice_the_rate(batches):
    run = Run(1e-4).train(batches)
    run.fitting, run.entropy = 1e-3, ENTROPY / 100
    assert max(run.train(1000).rates) < 2e-4


def test_a_first_entropy_that_is_an_outlier_does_not_lower_the_rate():
    run = Run(1e-4)
    run.entropy = 10 * ENTROPY
    run.train(1).entropy = ENTROPY
    assert run.train(BATCHES).rates[-1] == pytest.approx(1e-4)


def test_the_rate_falls_within_five_batches_rises_slowly_and_warns_meanwhile():
    run = Run(1e-4).train(40)
    run.fitting = 1e-5
    assert run.train(6).rates[-6:] == pytest.approx([1e-4, 1e-4, 1e-4, 1e-4 / 3, 1e-4 / 9, 1e-5])
    assert "the measured learning rate falls from 3.3e-05 to 1.1e-05" in run.warning
    run.fitting = 1e-4
    rates = run.train(20).rates[-21:]
    assert max(after / before for before, after in itertools.pairwise(rates)) == pytest.approx(1.3)
    assert (rates[-1], run.warning) == (pytest.approx(1e-4), "")


@pytest.mark.parametrize(("change", "batch", "followed_by"), [(1 / 2.5, 10, 25), (2.5, 10, 85), (1 / 2.5, 500, 528)])
def test_the_rate_follows_a_moderate_change_soon_after_the_next_measurement(change, batch, followed_by):
    run = Run(1e-4).train(batch)
    run.fitting *= change
    assert run.train(followed_by - batch).rates[-1] == pytest.approx(run.fitting)


def test_with_noisy_measurements_the_first_five_batches_do_not_fix_the_rate():
    def last_rate(run):
        run.train(10).fitting /= 2.5
        return run.train(60).rates[-1] / run.fitting

    assert np.median([last_rate(Run(1e-4, noise=NOISE, seed=seed)) for seed in range(200)]) < 1.35


@pytest.mark.parametrize("kl", [0.0, 1e-9, 0.05, 1e9, math.inf, math.nan])
def test_two_outliers_in_a_row_change_nothing(kl):
    run = Run(1e-4).train(50).inject(*[Movement(kl, ENTROPY)] * 2).train(20)
    assert run.rates[50:] == pytest.approx([1e-4] * 22)


@pytest.mark.parametrize("start", [0, 1, 3, 50])
@pytest.mark.parametrize("kl", [0.0, 0.05, 30.0, math.nan])
@pytest.mark.parametrize("count", [1, 2, 3, 4])
def test_the_rate_is_back_twenty_batches_after_outliers(start, kl, count):
    run = Run(1e-4).train(start).inject(*[Movement(kl, ENTROPY)] * count, Movement(math.nan, math.nan))
    assert 1e-4 / 1.5 < run.train(20).rates[-1] < 1.5e-4


def test_with_noisy_measurements_the_rate_is_nearly_always_back_after_outliers():
    def ratio(run):
        before = run.train(40).rates[-1]
        outlier = Movement(100 * run.kl, ENTROPY)
        return run.inject(outlier, outlier, Movement(math.nan, ENTROPY)).train(20).rates[-1] / before

    assert np.mean([1 / 1.5 < ratio(Run(1e-4, noise=NOISE, seed=seed)) < 1.5 for seed in range(300)]) > 0.9


def test_a_policy_that_does_not_move_ends_the_search_at_the_ceiling():
    run = Run(math.inf).train(BATCHES)
    assert run.rates[-1] == run.bounds.high == 0.01
    assert run.measured < 12


@pytest.mark.parametrize(
    ("keys", "fitting", "expected"),
    [
        ({"parameters": 1.5e9}, 1e-6, 1e-6),
        ({"parameters": 1.5e9}, 1e-3, 4e-6 / 2**0.5),
        ({"parameters": 1.5e9}, 1e-7, 3e-7 / 2**0.5),
        ({"parameters": 6e9, "lora_rank": 8}, 1e-3, 2e-5 / 2**0.5),
        ({"parameters": 3.75e8, "tokens": 1000}, 1e-3, 8e-6 / 2**0.5),
        ({"parameters": 1.5e7, "tokens": 100}, 1e-3, 1e-3),
    ],
)
def test_published_rates_bound_it_beyond_the_tested_sizes_and_lengths(keys, fitting, expected):
    assert Run(fitting, **keys).train(BATCHES).rates[-1] == pytest.approx(expected)


def test_only_updates_that_are_far_too_large_take_it_below_the_published_rates():
    assert max(Run(1e-8, parameters=1.5e9).train(BATCHES).rates[3:]) < 3.1e-8


def test_the_rate_is_continuous_in_the_size_of_the_model_and_the_length_of_responses():
    def rate(parameters, tokens, kl):
        run = Run(1e-5, parameters=parameters, tokens=tokens, lag=8)
        run.kl = kl  # the same measurements for all
        return run.train(20).rates[-1]

    random = np.random.default_rng(0)
    drawn = 10 ** random.uniform((5, 0, -9), (11, 4.5, 0), (300, 3))
    for parameters, tokens, kl in [(400e6, 128, 1e-5), (400e6, 30, 1e-5), (135e6, 128, 1e-5), *drawn]:
        here = rate(parameters, tokens, kl)
        assert 0.97 * here < rate(1.01 * parameters, tokens, kl) < 1.01**0.2501 * here
        assert 0.98 * here < rate(parameters, 1.01 * tokens, kl) < 1.0001 * here


def test_the_rate_follows_another_lag_at_once():
    run = Run(1e-4, parameters=1e5, tokens=100, mini_batches=4, loss="ppo_clip", rollouts=256).train(10)
    before, run.batch = run.batch, run.batch._replace(max_lag=8)
    assert before.target_kl == pytest.approx(1.2e-4)
    assert run.train(1).rates[-1] == pytest.approx(1e-4 * math.sqrt(0.01 / 461.8 / 1.2e-4), rel=1e-3)


def test_updates_that_rounding_hides_leave_a_large_model_at_the_middle_of_its_bounds():
    run = Run(0, parameters=8e9, tokens=1000).inject(*[Movement(0.0, ENTROPY, 0.02)] * 5)
    assert run.rates == pytest.approx([math.sqrt(run.bounds.low * run.bounds.high)] * 5)
    assert not run.controller.is_due(5)


def test_hidden_updates_raise_a_rate_that_one_noisy_measurement_has_set():
    run = Run(0).inject(Movement(0.1, ENTROPY, 0.05), *[Movement(0.0, ENTROPY, 0.05)] * 4)
    assert 3 * run.rates[1] <= run.controller.peak
