"""The warning about a given learning rate, for a policy whose KL is a known function of the rate."""

import math

import pytest

from gvm_stream.config import LearnerSection
from gvm_stream.learner.learning_rate.measured_lr import Movement
from gvm_stream.learner.learning_rate.target_kl import warm_up
from tests.support.plain import plain_settings
from tests.support.simulated_rate import BATCHES, Run

LONG = {"tokens": 100, "mini_batches": 4}
"""It tolerates 1.9e-4 nats an update. Lags of 2 and 8 batches drift 67 and 462 times as far as one update."""


def test_only_a_far_too_high_rate_is_warned_of_in_five_batches():
    for seed in range(200):
        good, bad = (Run(1e-4, lr, noise=0.8, seed=seed) for lr in (1.5e-4, 1e-3))
        assert "learner.lr = 0.001," in bad.train(5).warning
        assert not good.train(BATCHES).warning
    assert "about 0.0001 would do" in Run(1e-4, 1e-3).train(1).warning


@pytest.mark.parametrize("kl", [30.0, math.nan])
def test_the_advice_after_a_wrecking_update_follows_the_published_rates(kl):
    assert "about 2e-05 would do" in Run(1e-4, 1e5, parameters=10**8).inject(Movement(kl, 0.5)).warning


@pytest.mark.parametrize(
    ("kls", "entropies", "mismatches"),
    [
        ((0.313, 0.076, 0.083, 0.035), (1.18, 1.51, 0.83, 0.29), (0.19, 0.89, 1.17, 0.31)),
        ((0.254, 0.101, 0.042, 0.124), (1.40, 1.00, 1.69, 1.03), (0.23, 0.92, 1.31, 0.55)),
        ((0.179, 0.098, 0.265, 0.006), (1.36, 1.18, 1.43, 0.59), (0.20, 0.82, 1.24, 1.44)),
    ],
)
def test_a_rate_that_has_wrecked_smollm2_on_calls_is_warned_of_by_its_mismatch(kls, entropies, mismatches):
    for scale in (1, 0.2):
        run = Run(0, lr=1.5e-4)
        run.given.begin_batch(run.batch, run.bounds)
        for batch, (kl, entropy) in enumerate(zip(kls, entropies, strict=True)):
            rate = 1.5e-4 / warm_up(plain_settings(LearnerSection), 2 * batch)
            run.given.observe(Movement(kl, entropy), rate, scale * max((0, *mismatches[:batch])))
        assert bool(run.warning) == (scale == 1)


def test_a_given_rate_that_becomes_too_high_later_is_warned_of():
    run = Run(1e-4, 1e-4).train(40)
    run.fitting = 1e-5
    assert "about 1e-05 would do" in run.train(15).warning


def test_a_published_rate_gets_no_warning_where_the_target_is_untested():
    assert not Run(1e-8, 5e-7, parameters=7e9).train(BATCHES).warning


@pytest.mark.parametrize("kl", [30.0, math.nan])
def test_a_single_later_outlier_gets_no_warning(kl):
    assert not Run(1e-4, 1e-4).train(40).inject(Movement(kl, 0.5)).train(40).warning


@pytest.mark.parametrize(("start", "sampler_kl"), [(0, 0.2), (20, 3.0)])
def test_a_kl_to_the_sampler_that_is_due_to_the_engine_gets_no_warning(start, sampler_kl):
    assert not Run(1e-4, 4e-5, lag=8, **LONG).train(start).train(BATCHES - start, sampler_kl=sampler_kl).warning


def test_a_given_rate_that_only_the_lag_makes_too_high_is_warned_of_in_five_batches_with_the_lag():
    for seed in range(100):
        near, far, low = (
            Run(1e-4, lr, noise=0.5, seed=seed, lag=lag, **LONG) for lr, lag in ((12e-5, 1), (12e-5, 8), (4e-5, 8))
        )
        assert "learner.lr = 0.00012 and allocation.max_lag = 8" in far.train(5).warning
        assert near.train(BATCHES).warning == low.train(BATCHES).warning == ""
    assert "lag" not in Run(1e-4, 1e-3, lag=8, **LONG).train(5).warning


def test_a_given_rate_is_warned_of_three_batches_after_the_policy_has_left_its_sampler():
    run = Run(1e-4, 5e-5, lag=8, **LONG).train(20)
    assert "allocation.max_lag = 8" in run.train(3, sampler_kl=0.2).warning


def test_another_lag_judges_a_given_rate_again():
    run = Run(1e-4, 12e-5, **LONG).train(20)
    run.batch = run.batch._replace(max_lag=8)
    assert "allocation.max_lag = 8" in run.train(1).warning
    run.batch = run.batch._replace(max_lag=2)
    assert not run.train(1).warning
