"""The target KL of an update, and what a lag adds up to, against torch's optimiser and the exact divergence."""

from __future__ import annotations

import copy

import pytest
import torch

from gvm_stream.config import LearnerSection
from gvm_stream.learner.learning_rate.target_kl import drift
from gvm_stream.learner.trainer import Trainer
from tests.support.plain import plain_settings
from tests.support.simulated_rate import shape
from tests.support.training import good_and_bad, make_config, make_model, score, train


@pytest.mark.parametrize(
    ("keys", "updates"),
    [
        ({}, 100),
        ({"mini_batches": 8}, 800),
        ({"mini_batches": 8, "batches": 2}, 1280 / 8),
        ({"batches": 10**9}, 20_000 / 64),
        ({"schedule": "constant", "batches": 30}, 20_000 / 64),
        ({"loss": "ppo_clip", "batches": 1000}, 100),
        ({"loss": "ppo_clip", "schedule": "constant", "batches": 1000}, 20_000 / 64),
    ],
)
def test_the_updates_of_a_run_share_one_total(keys, updates):
    assert shape(tokens=100, **keys).target_kl == pytest.approx(0.012 / updates)


@pytest.mark.parametrize(("parameters", "factor"), [(1000, 1), (600_000, 2), (135 * 10**6, 30), (70 * 10**9, 30)])
def test_the_total_grows_with_the_root_of_the_models_size_as_far_as_that_was_tested(parameters, factor):
    assert shape(tokens=100, parameters=parameters).target_kl == pytest.approx(factor * 0.012 / 100)


@pytest.mark.parametrize(
    ("parameters", "tokens", "lag", "updates"),
    [
        (150_000, 50, 1, 4),
        (150_000, 50, 6, 2),
        (135 * 10**6, 28, 1, 1),
        (135 * 10**6, 28, 8, 1),
        (135 * 10**6, 2, 1, 4),
    ],
)
def test_a_batch_gets_the_most_updates_at_which_the_lag_does_not_lower_the_target(parameters, tokens, lag, updates):
    assert shape(tokens, lag, parameters=parameters, mini_batches=4).within_lag().updates == updates


@pytest.mark.parametrize("lag", [0, 1, 2, 8])
@pytest.mark.parametrize("tokens", [3, 300, 16_000])
def test_no_target_takes_the_policy_beyond_half_the_allowed_kl_to_its_sampler(lag, tokens):
    batch = shape(tokens, lag, rollouts=4096, mini_batches=4, loss="ppo_clip")
    assert batch.target_kl * drift(4 * lag + 1.5, 0.9) <= 0.501 * max(0.02, 1 / tokens)


@pytest.mark.parametrize("momentum", [0.0, 0.9, 0.95])
def test_the_drift_is_the_squared_distance_that_adamw_moves_on_noise(momentum):
    generator, weights, path = torch.Generator().manual_seed(0), torch.zeros(20_000), []
    optimizer = torch.optim.AdamW([weights], betas=(momentum, 0.999), weight_decay=0)
    for _ in range(200):
        weights.grad = torch.randn(len(weights), generator=generator)
        optimizer.step()
        path.append(weights.clone())
    one, *more = (float((path[-1] - path[-1 - steps]).square().sum()) for steps in (1, 4, 16, 32))
    assert [moved / one for moved in more] == pytest.approx([drift(steps, momentum) for steps in (4, 16, 32)], rel=0.06)


def test_more_momentum_and_more_steps_per_batch_each_allow_less_for_an_update():
    keys = {"betas": (0.0, 0.999)}, {}, {"optimizer": "muon"}, {"optimizer": "muon", "mini_batches": 4}
    limits = [shape(1000, 8, rollouts=100_000, **one).target_kl for one in keys]
    assert limits == sorted(set(limits), reverse=True)
    assert limits[0] == pytest.approx(0.01 / 8)


def test_the_kl_to_the_sampler_is_half_the_squared_log_ratio_of_the_trained_tokens():
    model = make_model()
    sampler, trainer = copy.deepcopy(model), Trainer(make_config(plain_settings(LearnerSection, lr=1e-2)), model)
    assert train(trainer, good_and_bad(sampler)).stats.sampler_kl == pytest.approx(0, abs=1e-10)
    ratios = torch.cat([score(model, tokens) - score(sampler, tokens) for tokens in ([4, 5], [6, 7, 8])])
    expected = float(ratios.square().mean() / 2)
    assert train(trainer, good_and_bad(sampler)).stats.sampler_kl == pytest.approx(expected, rel=1e-3)
