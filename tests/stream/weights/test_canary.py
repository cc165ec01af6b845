"""Canaries tell right weights from wrong ones, whoever computes them."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import Tensor

from gvm_stream.config import Config, DataSection, ModelSection
from gvm_stream.learner.distributed.ranks import Ranks
from gvm_stream.learner.distributed.sharding import gather_weights, weights_of
from gvm_stream.learner.model import checkpoint_layers, load_model
from gvm_stream.learner.publishing.publisher import canary_of, rounding_of
from gvm_stream.models.forward import response_logprobs
from gvm_stream.producers.weight_updates import canary_tolerance
from gvm_stream.stream.protocol.messages import Canary
from gvm_stream.stream.weights.canary import LENGTH, canary_logprobs, canary_tokens
from gvm_stream.stream.weights.causal_lm import copy_weights, load_causal_lm
from gvm_stream.stream.weights.publish import publish
from tests.support.families import save_family
from tests.support.packing import pack
from tests.support.plain import plain_settings
from tests.support.samples import sample
from tests.support.tiny_models import FAMILIES, VOCABULARY, save_tiny_model, tiny_model

DTYPES = {"float32": torch.float32, "bfloat16": torch.bfloat16, "float16": torch.float16}


@pytest.fixture(autouse=True)
def one_thread() -> None:
    torch.set_num_threads(1)


def logprobs_of(canary: Canary) -> Tensor:
    return torch.from_numpy(np.frombuffer(canary.logprobs, "<f4").copy())


@given(st.integers(1, 300_000))
def test_tokens_are_always_the_same_and_far_from_the_ends_of_the_vocabulary(vocab_size: int) -> None:
    tokens = canary_tokens(vocab_size)
    assert tokens.shape == (LENGTH,)
    assert torch.equal(tokens, canary_tokens(vocab_size))
    assert vocab_size // 4 <= tokens.min()
    assert tokens.max() < vocab_size - vocab_size // 4


@pytest.mark.parametrize("family", FAMILIES)
def test_they_are_the_log_probs_that_the_learner_trains_on(family: str) -> None:
    model = tiny_model(family, seed=1).train(False)
    tokens = canary_tokens(VOCABULARY)
    row = sample(tokens.tolist(), 1)
    (batch,) = pack([row], LENGTH)
    trained_on = response_logprobs(model, batch, temperature=1.0)[0]
    torch.testing.assert_close(canary_logprobs(model, tokens), trained_on, atol=1e-5, rtol=0)


@pytest.mark.parametrize("family", FAMILIES)
@pytest.mark.parametrize("dtype", DTYPES)
def test_an_engine_that_loads_the_published_weights_finds_them(tmp_path: Path, family: str, dtype: str) -> None:
    """The masters are float32 either way; what counts is what was written."""
    learner = tiny_model(family, seed=1).train(False)
    weights = weights_of(learner, dtype)
    canary = canary_of(learner, weights)
    info = publish(gather_weights(weights, Ranks()), tmp_path, 1, "", canary, keep=1)
    base = save_tiny_model(tmp_path / "base", family, seed=2)
    engine = load_causal_lm(str(base), dtype=DTYPES[dtype], device=torch.device("cpu"), max_length=LENGTH)
    tokens = torch.from_numpy(np.frombuffer(canary.tokens, "<i4").astype(np.int64))
    assert (canary_logprobs(engine, tokens) - logprobs_of(canary)).abs().max() > 0.5
    copy_weights(engine, Path(info.path))
    torch.testing.assert_close(canary_logprobs(engine, tokens), logprobs_of(canary), atol=1e-6, rtol=0)


@pytest.mark.parametrize("family", FAMILIES)
def test_any_wrong_weight_shows(family: str) -> None:
    model = tiny_model(family, seed=1).train(False)
    weights = weights_of(model)
    right = logprobs_of(canary_of(model, weights))
    for name, weight in weights.items():
        wrong = {**weights, name: weight + 0.1 * torch.randn_like(weight)}
        assert (logprobs_of(canary_of(model, wrong)) - right).abs().max() > 1e-3, name


def test_computing_them_leaves_the_training_as_it_was() -> None:
    """Without gradients or random numbers, also where layers are computed again in the backward pass."""
    model = tiny_model("qwen2", seed=1).train(False)
    plain = canary_of(model, weights_of(model, "bfloat16"))
    checkpoint_layers(model)
    before, random = {n: t.clone() for n, t in model.state_dict().items()}, torch.get_rng_state()
    assert canary_of(model, weights_of(model, "bfloat16")) == plain
    assert all(torch.equal(t, before[n]) for n, t in model.state_dict().items())
    assert torch.equal(torch.get_rng_state(), random)
    assert all(p.grad is None and p.dtype == torch.float32 for p in model.parameters())


def test_a_model_that_rounds_much_gets_the_tolerance_that_it_needs_and_no_more(tmp_path: Path) -> None:
    model = load_model(str(save_family("Llama", tmp_path, initializer_range=0.6)), "float32", "cpu")
    weights, exact = weights_of(model, "bfloat16"), weights_of(model)
    canary = canary_of(model, weights, rounding_of(model, weights))
    config = plain_settings(Config, model=ModelSection(path="-", dtype="bfloat16"), data=DataSection(train="-"))
    name = "model.layers.1.mlp.up_proj.weight"
    right, wrong = (
        (logprobs_of(canary_of(model, one)) - logprobs_of(canary)).abs().mean()
        for one in (exact, exact | {name: exact[name].flip(0)})
    )
    assert canary_tolerance(config, None) < right < canary_tolerance(config, canary) < wrong


def test_large_logits_get_the_tolerance_that_float32_needs_and_no_more(tmp_path: Path) -> None:
    model = load_model(str(save_family("Llama", tmp_path, tie_word_embeddings=False)), "float32", "cpu")
    exact, name = {name: one.clone() for name, one in weights_of(model).items()}, "model.layers.1.mlp.up_proj.weight"
    model.lm_head.weight.data += 3000  # changes no probability
    canary = canary_of(model, None, rounding_of(model, None))
    config = plain_settings(Config, model=ModelSection(path="-"), data=DataSection(train="-"))
    right, wrong = (
        (logprobs_of(canary_of(model, one)) - logprobs_of(canary)).abs().mean()
        for one in (exact, exact | {name: exact[name].flip(0)})
    )
    assert canary_tolerance(config, None) < right < canary_tolerance(config, canary) < wrong


def test_no_text_lowers_the_tolerance_below_that_of_random_tokens() -> None:
    model = tiny_model("qwen2", seed=0)
    weights = weights_of(model, "bfloat16")
    assert min(rounding_of(model, weights, text=[one] * LENGTH) for one in range(5, 10)) >= rounding_of(model, weights)
