"""The learner in float16. Overflows are real: they come from a scale that is too high. Run by torchrun, this file is a
rank."""

from __future__ import annotations

import sys
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pytest
import torch
from msgspec.structs import replace

from gvm_stream.config import LearnerSection
from gvm_stream.config.file import parse_config
from gvm_stream.errors import ModelError
from gvm_stream.learner.distributed.ranks import Ranks, join_ranks
from gvm_stream.learner.distributed.sharding import shard, weights_of
from gvm_stream.learner.fast_paths.fallback import check_fast_paths
from gvm_stream.learner.precision import loss_scale
from gvm_stream.learner.precision.loss_scale import BACKOFF, GROWTH_INTERVAL, HIGHEST, LossScale
from gvm_stream.learner.publishing.publisher import Publisher, canary_of
from gvm_stream.learner.trainer import Trainer
from gvm_stream.models import prefix_sharing
from tests.support import forks
from tests.support.effort import few
from tests.support.emulated_cuda import emulated_cuda
from tests.support.families import save_family
from tests.support.measured_variance import exact_pairs, measured_pairs
from tests.support.plain import plain_settings
from tests.support.scripted_feed import ScriptedFeed
from tests.support.training import (
    bits,
    first_gradient,
    good_and_bad,
    make_config,
    make_model,
    train,
    varied_groups,
)
from tests.support.trees import assert_same, weight_change

TOO_HIGH = 2.0**24
CLOSE = 0.01
"""Relative error of a gradient in float16."""


def scale_too_high():
    return patch.object(loss_scale, "HIGHEST", TOO_HIGH)


def trainer_of(model, dtype="float16", ranks=None, **keys):
    return Trainer(make_config(plain_settings(LearnerSection, **{"lr": 1e-4} | keys), dtype=dtype), model, ranks)


@pytest.fixture(scope="module")
def qwen(tmp_path_factory):
    return save_family("Qwen2", tmp_path_factory.mktemp("qwen"), num_attention_heads=4, num_key_value_heads=2)


@pytest.mark.parametrize("unit", [1e-7, 1.0, 1e6])
def test_the_first_scale_gives_the_gradient_of_float32_whatever_the_unit_of_the_rewards(unit):
    def in_unit(rollout):
        return replace(rollout, reward=unit * rollout.reward, coefficient=unit * rollout.coefficient)

    groups = [replace(group, rollouts=tuple(map(in_unit, group.rollouts))) for group in varied_groups(0)]
    low, exact = (trainer_of(make_model(), dtype, max_grad_norm=1e30) for dtype in ("float16", "float32"))
    norms = [train(trainer, *groups).stats.grad_norm for trainer in (low, exact)]
    assert 0.01 < norms[1] / unit < 100
    assert_same(first_gradient(low), first_gradient(exact), CLOSE)
    assert low.state_dict()["loss_scale"] == HIGHEST


def test_an_overflow_is_computed_again_and_changes_neither_the_step_nor_its_figures():
    def step():
        trainer = trainer_of(make_model(), measure_every=1)
        return trainer, train(trainer, *varied_groups(0))

    usual, expected = step()
    with scale_too_high():
        repeated, found = step()
    assert repeated.state_dict()["loss_scale"] < TOO_HIGH
    assert (found.trained, found.fates, repeated.trained_steps) == (True, expected.fates, usual.trained_steps)
    assert_same(first_gradient(repeated), first_gradient(usual), CLOSE)
    assert found.stats.grad_norm == pytest.approx(expected.stats.grad_norm, rel=CLOSE)
    exact = train(trainer_of(make_model(), "float32", measure_every=1), *varied_groups(0))
    assert found.stats.noise.variance == pytest.approx(exact.stats.noise.variance, rel=CLOSE)


@pytest.mark.parametrize(
    "keys",
    [
        {"lora_rank": 4, "kl_coefficient": 0.3, "gradient_checkpointing": True},
        {"advantage": "poise", "mini_batches": 2},
        {"advantage": "otb", "gradient_agreement": 1.5, "energies": "lm_head"},
        {"loss": "gvpo"},
    ],
    ids=str,
)
def test_methods_make_the_steps_of_float32_in_spite_of_overflows(qwen, keys, caplog):
    expected = weight_change(qwen, trees=True, **keys)
    with scale_too_high(), caplog.at_level("INFO"):
        found = weight_change(qwen, trees=True, dtype="float16", **keys)
    assert "overflowed" in caplog.text
    assert_same(found.weights, expected.weights, 2 * CLOSE)


@pytest.mark.parametrize("lora_rank", [0, 2])
def test_the_variance_is_measured_in_spite_of_overflows(lora_rank):
    with scale_too_high():
        assert measured_pairs(Ranks(), "float16", lora_rank) == pytest.approx(exact_pairs(lora_rank), rel=CLOSE)


def test_a_gradient_that_no_scale_makes_finite_changes_nothing():
    model = make_model()
    trainer, groups = trainer_of(model), good_and_bad(model)
    train(trainer, groups)
    before = bits(trainer, model)
    model.model.norm.weight.register_hook(lambda gradient: gradient * torch.nan)
    assert train(trainer, groups).cause == "not_finite"
    assert bits(trainer, model) == before
    assert trainer.state_dict()["loss_scale"] == HIGHEST


def test_activations_that_overflow_are_named_as_the_cause_and_not_computed_again(tmp_path):
    model = make_model()
    groups, mlp = good_and_bad(model), model.model.layers[0].mlp
    with torch.no_grad():
        mlp.up_proj.weight *= 1e4
        mlp.down_proj.weight *= 1e6
    passes = []
    model.model.norm.register_forward_hook(lambda *_: passes.append(torch.is_grad_enabled()))
    result = train(trainer_of(model), groups)
    assert result.cause == "not_finite"
    assert 'may overflow in model.dtype = "float16"' in result.reason
    assert sum(passes) == 1

    def publish(dtype):
        config = make_config(plain_settings(LearnerSection), dtype=dtype)
        Publisher(config, tmp_path, model, ScriptedFeed().shared(), Ranks()).publish(0, 0, copy=False)

    with pytest.raises(ModelError, match=r'not finite in version 0; the model may overflow in model\.dtype = "float16'):
        publish("float16")
    publish("bfloat16")


def test_the_scale_recovers_up_to_the_highest_and_continues_from_its_state():
    scale = LossScale("float16")
    assert scale.run(float, lambda used: used > HIGHEST / 4, coefficient=0.5) == HIGHEST / BACKOFF
    used = []
    for _ in range(5 * GROWTH_INTERVAL):
        state, scale = scale.state_dict(), LossScale("float16")
        scale.load_state_dict(state)
        used.append(scale.run(float, lambda _: False, coefficient=0.5))
    assert used == [HIGHEST / part for part in (8, 4, 2, 1, 1) for _ in range(GROWTH_INTERVAL)]


@pytest.mark.parametrize(("saved_in", "loaded_in"), [("float32", "float16"), ("float16", "bfloat16")])
def test_a_run_continues_in_another_type(saved_in, loaded_in):
    model = make_model()
    train(first := trainer_of(model, saved_in), good_and_bad(model))
    (second := trainer_of(model, loaded_in)).load_state_dict(first.state_dict())
    assert train(second, good_and_bad(model)).trained


@pytest.mark.parametrize("lora_rank", [0, 4])
@pytest.mark.parametrize("family", few(["Llama", "Qwen2", "Qwen3", "Phi-2", "Granite", "LFM2", "OLMo-2"], ["Qwen2"]))
def test_the_check_keeps_all_fast_paths(family, lora_rank, tmp_path):
    model = {"path": str(save_family(family, tmp_path)), "dtype": "float16"}
    learner = {"lora_rank": lora_rank, "gradient_checkpointing": True}
    config = parse_config({"model": model, "data": {"train": "-"}, "learner": learner}, "test")
    assert check_fast_paths(config, Ranks()) == (config, [])


def test_attention_on_a_t4_has_float16_and_keys_for_every_head(qwen, monkeypatch):
    """Its only fused kernel takes no grouped queries."""
    sdpa, calls = prefix_sharing._KERNELS["sdpa"], set()

    def recorded(module, query, key, *others, **options):
        calls.add((query.dtype, key.dtype, query.shape[1] == key.shape[1]))
        return sdpa(module, query, key, *others, **options)

    expected = weight_change(qwen, trees=True)
    monkeypatch.setattr(prefix_sharing, "_KERNELS", {"sdpa": recorded})
    monkeypatch.setattr("gvm_stream.learner.learning_rate.measured_lr.MeasuredRate.is_due", lambda *_: False)
    with emulated_cuda(capability=(7, 5)):
        found = weight_change(qwen, trees=True, device="cuda", dtype="float16")
    assert calls == {(torch.float16, torch.float16, True)}
    assert_same(found.weights, expected.weights, 2 * CLOSE)


def on_a_rank(folder: Path) -> None:
    """Only the samples of the second rank overflow."""
    with join_ranks("cpu") as ranks:
        found = {}
        for when in ("step", "pass"):
            model = shard(make_model(), ranks, "cpu", "float16")
            trainer = trainer_of(model, ranks=ranks, lr="auto", micro_batch_tokens=64, reduce_gradients=when)
            with patch.object(trainer._gradient, "_backward", steep_on_rank_1(trainer, ranks)):
                figures = norm_and_movement(trainer)
            found[when] = *figures, trainer.state_dict()["loss_scale"]
        with scale_too_high():
            found["variance"] = measured_pairs(ranks, "float16", 2)
        model = shard(make_model(), ranks, "cpu", "float16")
        found["canary"] = canary_of(model, weights_of(model, "float16"))
        torch.save(found, folder / f"{ranks.rank}.pt")


def norm_and_movement(trainer):
    """Return the gradient norm of the first batch, and the KL of the second, which is the first that is measured."""
    first, second = (trainer.train(step, varied_groups(step), lambda: None).stats for step in (0, 1))
    return first.grad_norm, second.update_kl


def steep_on_rank_1(trainer, ranks):
    """Return `_backward`, in which the first pass of that rank has a far higher scale."""
    backward, factors = trainer._gradient._backward, [TOO_HIGH] * ranks.rank
    return lambda forward, advantages, scale: backward(forward, advantages, scale * (factors.pop() if factors else 1))


@pytest.mark.stream
def test_two_ranks_repeat_a_step_together_that_has_overflowed_on_one(tmp_path):
    statuses, said = forks.on_two_ranks("-m", __name__, tmp_path)
    assert statuses == [0, 0], said
    first, second = (torch.load(tmp_path / f"{rank}.pt", weights_only=False) for rank in (0, 1))
    assert first == second
    exact = norm_and_movement(trainer_of(make_model(), "float32", lr="auto"))
    for when in ("step", "pass"):
        assert first[when] == pytest.approx((*exact, HIGHEST / BACKOFF), rel=5 * CLOSE)
    assert first["variance"] == pytest.approx(exact_pairs(2), rel=CLOSE)
    model = make_model()
    canaries = first["canary"], canary_of(model, weights_of(model, "float16"))
    np.testing.assert_allclose(*(np.frombuffer(one.logprobs, "<f4") for one in canaries), atol=1e-3)


if __name__ == "__main__":
    on_a_rank(Path(sys.argv[1]))
