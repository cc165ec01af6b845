"""The transformers engine with images, and the checks that notice a wrong one."""

from contextlib import nullcontext
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch

from gvm_stream.errors import ModelError
from gvm_stream.learner.distributed.sharding import weights_of
from gvm_stream.learner.model import load_model
from gvm_stream.learner.publishing.publisher import canary_of, rounding_of
from gvm_stream.models.vision.hooks import hook_images
from gvm_stream.models.vision.processor import PromptImages
from gvm_stream.producers.engine_thread import difference_from
from gvm_stream.producers.engines.base import Request
from gvm_stream.producers.engines.transformers import cohorts, slots
from gvm_stream.producers.engines.transformers import engine as engine_module
from gvm_stream.producers.self_test import self_test
from gvm_stream.producers.weight_updates import ROUNDINGS
from tests.support.distributions import assert_distributed, enumerated
from tests.support.emulated_cuda import emulated_cuda
from tests.support.families import save_family
from tests.support.tiny_models import run
from tests.support.vision import Seeing, encoder_calls


def started(seeing, images=None, dtype="float32", device="cpu", slots=6):
    keys = {"slots": slots, "max_length": 128, "end_tokens": (), "kv_policy": "recompute", "seed": 0, "device": device}
    engine = engine_module.TransformersEngine(seeing.path, dtype=dtype, images=images or seeing.images, **keys)
    engine.load_weights(weights(seeing), 0)
    return engine


def weights(seeing):
    return Path(seeing.path, "model.safetensors")


def generate(engine, prompts, update=None):
    for number, prompt in enumerate(prompts):
        engine.submit(Request(id=number, prompt_tokens=prompt, max_tokens=2 + number % 3, temperature=1.0))
    ended = engine.step()
    if update:
        engine.load_weights(update, 1)
    while engine.has_work():
        ended += engine.step()
    return sorted(ended, key=lambda one: one.id)


def assert_as_transformers(seeing, prompts, ended):
    for prompt, one in zip(prompts, ended, strict=True):
        np.testing.assert_allclose(one.logprobs, seeing.logprobs(prompt, one.tokens).detach(), atol=2e-5)


@pytest.mark.parametrize("way", ["slots", "cohorts", "cuda"])
def test_groups_have_the_log_probs_of_transformers_and_each_image_is_encoded_once(seeing, way, monkeypatch):
    monkeypatch.setattr(slots, "PREFILL_TOKENS", 13)  # passes end within images
    monkeypatch.setattr(engine_module, "attends_to_all", lambda *_: way != "cohorts")
    prompts = seeing.prompts() * 3
    with emulated_cuda() if way == "cuda" else nullcontext():
        engine = started(seeing, device="cuda" if way == "cuda" else "cpu")
        calls = encoder_calls(engine._model)
        ended = generate(engine, prompts, update=weights(seeing))
    assert_as_transformers(seeing, prompts, ended)
    assert len(calls) == 3


@pytest.mark.parametrize("way", ["slots", "cohorts"])
def test_a_slow_engine_encodes_one_tile_a_step_and_none_twice(seeing, way, monkeypatch):
    monkeypatch.setattr(engine_module, "step_tokens", lambda *_: 1)
    monkeypatch.setattr(cohorts, "MIN_COLUMNS", 13)
    monkeypatch.setattr(engine_module, "attends_to_all", lambda *_: way != "cohorts")
    engine, prompts = started(seeing), seeing.prompts()[:2] * 2
    calls, step = encoder_calls(engine._model), engine.step

    def bounded():
        before, ended = len(calls), step()
        assert len(calls) <= before + 1
        return ended

    engine.step = bounded
    assert_as_transformers(seeing, prompts, generate(engine, prompts, update=weights(seeing)))
    assert len(calls) == (6 if seeing.model.config.model_type == "idefics3" else 2)


def test_trees_of_equal_texts_with_different_images_have_their_own_enumerated_probabilities(seeing):
    engine, temperature = started(seeing, slots=800), 0.05
    for prompt in seeing.prompts()[:2]:
        keys = {"prompt_tokens": prompt, "max_tokens": 2, "temperature": temperature, "keep_prompt": True}
        ended = [one for size in (8, 792) for one in run(engine, [Request(id=i, **keys) for i in range(size)]).values()]
        exact = enumerated(partial(seeing.next_token, prompt, temperature), 2)
        assert_distributed([tuple(one.tokens.tolist()) for one in ended], exact)
        for one in ended:
            if share := exact.get(tuple(one.tokens.tolist())):
                assert one.logprobs.sum() == pytest.approx(np.log(share), abs=1e-3)
    assert engine.decoded_tokens < engine.generated_tokens / 4


def test_a_sampled_image_token_is_a_token_like_others(qwen):
    prompt, sampled = qwen.prompts()[0], np.array([qwen.images.token_id] * 2, np.int32)
    (ended,) = generate(started(qwen), [np.concatenate([prompt, sampled])])
    expected = qwen.logprobs(prompt, np.concatenate([sampled, ended.tokens]))[2:]
    np.testing.assert_allclose(ended.logprobs, expected.detach(), atol=2e-5)


def test_images_are_encoded_again_when_the_encoder_has_changed(qwen, tmp_path):
    engine, other = started(qwen), Seeing(save_family("Qwen3-VL", tmp_path, seed=1), qwen.store.folder)
    generate(engine, prompts := other.prompts())
    engine.load_weights(weights(other), 1)
    assert_as_transformers(other, prompts, generate(engine, prompts))


def test_a_missing_image_ends_only_its_request(qwen):
    lost, other = generate(started(qwen), [np.array([1, -255, 2], np.int32), qwen.prompts()[0]])
    assert (lost.finish, other.finish) == ("error", "length")
    assert "000000ff cannot be read" in lost.error


@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
@pytest.mark.parametrize("fault", ["", "wrong", "missing"])
def test_canary_and_self_test_notice_an_image_that_is(seeing, fault, dtype):
    engine = started(seeing, images := PromptImages(seeing.path, {}), dtype)
    if fault == "wrong":
        images.processed(-1).inputs["pixel_values"] *= -1
    if fault == "missing":
        encode = engine._vision.encoder.features
        engine._vision.encoder.features = lambda *given: torch.zeros_like(encode(*given))
    hook_images(model := load_model(seeing.path, "float32", "cpu"), seeing.images)
    published = weights_of(model, dtype)
    tolerance = ROUNDINGS * rounding_of(model, published) if dtype == "bfloat16" else 1e-4
    assert (difference_from(canary_of(model, published), engine) > tolerance) == bool(fault)
    with pytest.raises(ModelError, match="does the engine see it") if fault else nullcontext():
        self_test(engine, weights(seeing), model_path=seeing.path, dtype=dtype, max_length=64, images=seeing.images)
