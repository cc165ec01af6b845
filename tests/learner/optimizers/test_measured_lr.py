"""The peak learning rate, for a policy whose KL is a known function of the rate."""

from __future__ import annotations

import math

import msgspec
import numpy as np
import pytest

from gvm_stream.config import LearnerSection
from gvm_stream.learner.optimizers.lr_bounds import RateBounds, rate_bounds
from gvm_stream.learner.optimizers.measured_lr import FIRST_MEASUREMENTS, Movement, PeakRate, target_share
from gvm_stream.learner.optimizers.sampler_kl import LagLimit

ROLLOUTS, BATCHES = 64, 100


class Run:
    """One update a batch. At the rate `fitting`, its KL meets the target once AdamW's momentum has settled."""

    def __init__(self, fitting, lr="auto", *, parameters=10**8, tokens=30, noise=0.0, seed=0, lag=1, **keys):
        self.learner = LearnerSection(lr=lr, schedule="linear", **keys)
        self.peak, self.fitting, self.entropy = PeakRate(self.learner), fitting, 0.5
        self.bounds = rate_bounds(self.learner, parameters, tokens, ROLLOUTS)
        self.share = target_share(self.learner, ROLLOUTS, BATCHES)
        self.lag = LagLimit.of(self.learner, lag, tokens)
        self.noise, self.random, self.rates, self.measured = noise, np.random.default_rng(seed), [], 0

    def train(self, batches, mismatch=0.01, sampler_kl=0.0):
        for step in range(len(self.rates), len(self.rates) + batches):
            self.peak.begin_batch(self.bounds, self.share, self.lag)
            self.rates.append(lr := self.peak.rate(step))
            if self.peak.is_due(step, first=True):
                momentum = (1 + 0.9 ** (step + 1)) / (1 - 0.9 ** (step + 1))
                kl = self.share * 0.5 * (lr / self.fitting) ** 2 * momentum * self.random.lognormal(0, self.noise)
                kl = self.entropy * (math.sqrt(1 + 4 * kl / self.entropy) - 1) / 2  # it saturates
                self.peak.observe(Movement(kl, self.entropy), lr, step)
                self.measured += 1
            self.peak.saw_mismatch(mismatch)
            self.peak.saw_sampler_kl(sampler_kl, first=not step)
        return self


@pytest.mark.parametrize("fitting", [2e-7, 5e-6, 1e-4, 3e-3])
def test_the_rate_is_found_within_four_updates_and_never_overshoots(fitting):
    rates = Run(fitting).train(BATCHES).rates
    assert rates[3] > 0.4 * fitting  # the rest is the warm-up
    assert rates[-1] == pytest.approx(fitting, rel=1e-3)
    assert max(rates[1:]) <= 1.001 * fitting


def test_noisy_measurements_give_a_rate_within_a_factor_of_two_from_few_of_them():
    runs = [Run(1e-4, noise=0.8, seed=seed).train(BATCHES) for seed in range(200)]
    assert all(0.5e-4 < run.rates[-1] < 2e-4 for run in runs)
    assert np.mean([run.measured for run in runs]) < 9


def test_a_policy_that_loses_its_entropy_gets_no_higher_rate():
    late = Run(1e-4).train(20)
    late.fitting, late.entropy = 1e-3, 0.005
    assert late.train(80).rates[-1] == pytest.approx(1e-4, rel=1e-3)
    early = Run(1e-4).train(3)
    early.fitting, early.entropy = 1e-3, 0.005
    assert early.train(97).rates[-1] == pytest.approx(1e-4, rel=1e-3)


def test_the_brake_acts_on_the_next_update_after_a_jump_of_the_mismatch_and_stays():
    run = Run(1e-4).train(55)
    run.fitting = 1e-5
    assert run.train(3, mismatch=0.1).rates[-3:] == pytest.approx([1e-4, 1e-4, 1e-5], rel=0.02)
    run.fitting = 1e-4
    assert run.train(50).rates[-1] == pytest.approx(1e-5, rel=0.02)


def test_a_single_outlier_slows_one_batch_only():
    run = Run(1e-4).train(100)
    run.fitting = 1e-5
    run.train(1)
    run.fitting = 1e-4
    assert run.train(2).rates[-2:] == pytest.approx([1e-5, 1e-4], rel=0.02)


def test_one_change_of_expert_in_the_first_measurement_does_not_stop_the_search():
    run = Run(3e-4)
    run.fitting = 1e-6  # a router's choice flips, so that the KL is as large as the target
    run.train(1).fitting = 3e-4
    assert run.train(20).rates[-1] > 3e-5  # the outlier still counts in the mean


def test_a_kl_that_is_not_finite_lowers_the_rate():
    run = Run(1e-4).train(100)
    run.fitting = math.nan
    assert 0 < run.train(3).rates[-1] < 1e-5


def test_a_policy_that_does_not_move_ends_the_search_at_the_ceiling():
    run = Run(math.inf).train(BATCHES)
    assert run.rates[-1] == pytest.approx(run.bounds.high, rel=1e-3)
    assert run.measured < 3 * FIRST_MEASUREMENTS


@pytest.mark.parametrize(
    ("keys", "fitting", "expected"),
    [
        ({"parameters": 1.5e9}, 1e-6, 1e-6),
        ({"parameters": 1.5e9}, 1e-3, 4e-6 / 2**0.5),
        ({"parameters": 1.5e9}, 1e-7, 3e-7 / 2**0.5),
        ({"parameters": 6e9, "lora_rank": 8}, 1e-3, 2e-5 / 2**0.5),
        ({"parameters": 1.5e7, "tokens": 1000}, 1e-3, 4e-5 / 2**0.5),
        ({"parameters": 1.5e7, "tokens": 100}, 1e-3, 1e-3),
    ],
)
def test_published_rates_bound_it_beyond_the_tested_sizes_and_lengths(keys, fitting, expected):
    assert Run(fitting, **keys).train(BATCHES).rates[-1] == pytest.approx(expected, rel=0.01)


def test_only_updates_that_are_far_too_large_take_it_below_the_published_rates():
    assert max(Run(1e-8, parameters=1.5e9).train(BATCHES).rates[1:]) < 3.1e-8


def test_a_given_rate_is_kept_and_only_a_far_too_high_one_is_warned_of_in_five_batches():
    for seed in range(200):
        good, bad = (Run(1e-4, lr, noise=0.8, seed=seed) for lr in (1.5e-4, 1e-3))
        assert "learner.lr = 0.001," in bad.train(5).peak.warning
        assert not good.train(BATCHES).peak.warning
        assert set(bad.train(BATCHES).rates) == {1e-3}
    assert "about 0.0001 would do" in Run(1e-4, 1e-3).train(1).peak.warning


@pytest.mark.parametrize("kl", [30.0, math.nan])
def test_the_advice_after_a_wrecking_update_follows_the_published_rates(kl):
    run = Run(1e-4, 1e5)
    run.peak.begin_batch(run.bounds, run.share, run.lag)
    run.peak.observe(Movement(kl, 0.5), 1e5, 0)
    assert "about 2e-05 would do" in run.peak.warning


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
        for batch, (kl, entropy, mismatch) in enumerate(zip(kls, entropies, mismatches, strict=True)):
            run.peak.begin_batch(run.bounds, 0.0015, run.lag)
            run.peak.observe(Movement(kl, entropy), 1.5e-4, 2 * batch)
            run.peak.saw_mismatch(scale * mismatch)
        assert bool(run.peak.warning) == (scale == 1)


def test_a_given_rate_that_becomes_too_high_later_is_warned_of():
    run = Run(1e-4, 1e-4).train(40)
    run.fitting = 1e-5
    assert "about 1e-05 would do" in run.train(15).peak.warning


def test_a_published_rate_gets_no_warning_where_the_target_is_untested():
    assert not Run(1e-8, 5e-7, parameters=7e9).train(BATCHES).peak.warning


def test_a_resume_with_another_setting_forgets_the_measurements_and_the_warning():
    state = Run(1e-4, 1e-3).train(10).peak.state_dict()
    same, lower = Run(1e-4, 1e-3), Run(1e-4, 1e-4)
    for run in (same, lower):
        run.peak.load_state_dict(state)
    assert (bool(same.peak.warning), same.peak.is_due(11, first=True)) == (True, False)
    assert (bool(lower.peak.warning), lower.peak.is_due(11, first=True)) == (False, True)


@pytest.mark.parametrize(
    ("keys", "rollouts", "batches", "share"),
    [
        ({}, 64, 100, 0.15 / 100),
        ({"mini_batches": 8}, 8, 100, 0.15 / 800),
        ({"mini_batches": 8}, 8, 2, 0.15 * 8 / 1280),
        ({}, 64, 10**9, 0.15 * 64 / 20_000),
        ({"schedule": "constant"}, 64, 30, 0.15 * 64 / 20_000),
        ({}, 4096, 100, 0.01),
        ({"loss": "ppo_clip"}, 64, 1000, 0.15 / 100),
        ({"loss": "ppo_clip", "schedule": "constant"}, 64, 1000, 0.15 * 64 / 20_000),
    ],
)
def test_the_updates_of_a_run_share_one_total(keys, rollouts, batches, share):
    learner = LearnerSection(**{"lr": "auto", "schedule": "linear"} | keys)
    assert target_share(learner, rollouts, batches) == pytest.approx(share)


@pytest.mark.parametrize(("error", "bounds"), [(5e-4, (3, 10)), (0.05, (0.99, 1.01))])
def test_hidden_updates_raise_a_rate_that_one_noisy_measurement_has_set_if_the_target_would_show(error, bounds):
    peak = PeakRate(LearnerSection(lr="auto"))
    peak.begin_batch(RateBounds(1e-5, 0.0, 1.0), 0.01, LagLimit())
    peak.observe(Movement(7e-4, 1.0, 5e-4), peak.rate(200), 200)
    first = peak.rate(200)
    for _ in range(4):
        peak.observe(Movement(0.0, 1.0, error), peak.rate(200), 200)
    assert bounds[0] < peak.rate(200) / first < bounds[1]


def test_updates_that_rounding_hides_take_a_large_model_only_to_the_middle_of_its_bounds():
    run = Run(0, parameters=8e9)
    for step in range(200, 210):
        run.peak.begin_batch(run.bounds, run.share, run.lag)
        run.peak.observe(Movement(0.0, 0.5, 7e-4), run.peak.rate(step), step)
    assert run.peak.rate(210) == pytest.approx(math.sqrt(run.bounds.low * run.bounds.high))
    assert not run.peak.is_due(11, first=True)


LONG = {"tokens": 100, "mini_batches": 4}
"""Its target is 2.4e-4 nats. Lags of 2 and 8 batches drift 67 and 462 times as far as one update."""


@pytest.mark.parametrize(
    ("keys", "factor"),
    [
        ({"lag": 2}, 1),
        ({"lag": 8}, math.sqrt(0.02 / (461.8 - 66.7) / 2.4e-4)),
        ({"lag": 8, "tokens": 5}, 1),
    ],
)
def test_the_rate_allows_for_the_lag_and_the_length_of_responses(keys, factor):
    assert Run(1e-4, **LONG | keys).train(BATCHES).rates[-1] == pytest.approx(1e-4 * factor, rel=0.01)


def test_a_policy_far_from_its_sampler_halves_the_rate_once_per_lag_and_says_so_meanwhile():
    run = Run(1e-4, lag=8, **LONG).train(60)
    before = run.rates[-1]
    assert run.train(1, sampler_kl=0.2).train(5).rates[-1] == pytest.approx(before, rel=0.01)
    assert run.train(10, sampler_kl=0.2).rates[-1] == pytest.approx(before / 2, rel=0.01)
    assert "allocation.max_lag = 8" in run.peak.warning
    assert run.train(20).rates[-1] == pytest.approx(before / 2, rel=0.01)
    assert not run.peak.warning


@pytest.mark.parametrize("lr", ["auto", 4e-5])
@pytest.mark.parametrize(("start", "sampler_kl"), [(0, 0.2), (20, 3.0)])
def test_a_kl_to_the_sampler_that_is_due_to_the_engine_changes_nothing(lr, start, sampler_kl):
    usual = Run(1e-4, lr, lag=8, **LONG).train(BATCHES)
    run = Run(1e-4, lr, lag=8, **LONG).train(start).train(BATCHES - start, sampler_kl=sampler_kl)
    assert (run.rates, run.peak.warning) == (usual.rates, "")
    assert run.measured <= usual.measured + 1


def test_a_given_rate_that_only_the_lag_makes_too_high_is_warned_of_in_five_batches_with_the_lag():
    for seed in range(100):
        near, far, low = (
            Run(1e-4, lr, noise=0.5, seed=seed, lag=lag, **LONG) for lr, lag in ((12e-5, 1), (12e-5, 8), (4e-5, 8))
        )
        assert "learner.lr = 0.00012 and allocation.max_lag = 8" in far.train(5).peak.warning
        assert near.train(BATCHES).peak.warning == low.train(BATCHES).peak.warning == ""
    assert "lag" not in Run(1e-4, 1e-3, lag=8, **LONG).train(5).peak.warning


def test_a_given_rate_is_warned_of_three_batches_after_the_policy_has_left_its_sampler():
    run = Run(1e-4, 5e-5, lag=8, **LONG).train(20)
    assert "allocation.max_lag = 8" in run.train(3, sampler_kl=0.2).peak.warning
    assert set(run.rates) == {5e-5}


def resumed(run, *, of_0c76aed3=False, **keys):
    state, again = run.peak.state_dict(), Run(run.fitting, run.learner.lr, **LONG | keys)
    if of_0c76aed3:
        fields = msgspec.msgpack.decode(state["peak_rate"])
        state = {
            "peak_rate": msgspec.msgpack.encode(
                {k: v for k, v in fields.items() if k not in ("lag", "sampler", "rounded")}
            )
        }
    again.peak.load_state_dict(state)
    again.rates = [*run.rates]
    return again.train(1)


def test_a_stored_rate_that_ignored_the_lag_is_lowered_at_once_with_a_warning_and_never_raised():
    stored = Run(1e-4, **LONG).train(60)
    run = resumed(stored, of_0c76aed3=True, lag=8)
    assert run.rates[-1] == pytest.approx(Run(1e-4, lag=8, **LONG).train(61).rates[-1])
    assert "allocation.max_lag = 8" in run.peak.warning
    assert 'learner.loss = "ppo_clip"' in run.peak.warning
    assert f"to {run.rates[-1] / 2:.2g}," in run.train(3, sampler_kl=0.2).train(20).peak.warning
    assert not resumed(run, lag=8).peak.warning
    clipped = resumed(stored, of_0c76aed3=True, loss="ppo_clip")
    assert (clipped.rates[-1], clipped.peak.warning) == (pytest.approx(1e-4, rel=0.01), "")


def test_a_resume_with_another_lag_judges_a_given_rate_again():
    run = resumed(Run(1e-4, 12e-5, **LONG).train(20), lag=8)
    assert "allocation.max_lag = 8" in run.peak.warning
    assert not resumed(run, lag=2).peak.warning
