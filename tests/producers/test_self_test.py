"""Engines that would train badly are refused before they start."""

from __future__ import annotations

import json
from pathlib import Path

import msgspec
import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file
from transformers import RepetitionPenaltyLogitsProcessor, TemperatureLogitsWarper, TopPLogitsWarper

from gvm_stream.config import ProducerSection
from gvm_stream.errors import ModelError
from gvm_stream.producers.engines.base import Completion, Engine, Request
from gvm_stream.producers.engines.transformers.engine import TransformersEngine
from gvm_stream.producers.self_test import TEMPERATURES, judge, sample_early, self_test, suspect_of
from tests.support.families import save_family
from tests.support.plain import plain_settings
from tests.support.tiny_models import full_forward_logprobs, save_tiny_model

MAX_LENGTH = 60


def engine_for(model: Path, kind: type[TransformersEngine] = TransformersEngine) -> TransformersEngine:
    return kind(
        str(model),
        slots=4,
        max_length=MAX_LENGTH,
        end_tokens=(1, 2, 3),
        dtype="float32",
        device="cpu",
        kv_policy="recompute",
        seed=0,
    )


def check(engine: Engine, model: Path, max_length: int = MAX_LENGTH) -> None:
    self_test(engine, model / "model.safetensors", model_path=str(model), dtype="float32", max_length=max_length)


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return save_tiny_model(tmp_path_factory.mktemp("model"), "qwen2")


def test_the_transformers_engine_passes_and_is_as_new_afterwards(model: Path) -> None:
    engine = engine_for(model)
    check(engine, model)
    assert (engine.has_work(), engine.version) == (False, 0)


@pytest.mark.parametrize("factor", [1.0, 1.5])
def test_early_samples_are_drawn_again_only_if_the_first_weights_differ(
    model: Path, tmp_path: Path, factor: float
) -> None:
    engine, weights = engine_for(model), tmp_path / "first.safetensors"
    early, before = sample_early(engine, str(model), MAX_LENGTH), engine.generated_tokens
    save_file({name: factor * one for name, one in load_file(model / "model.safetensors").items()}, weights)
    engine.load_weights(weights, 0)
    self_test(engine, weights, model_path=str(model), dtype="float32", max_length=MAX_LENGTH, early=early)
    assert (engine.generated_tokens > before) == (factor != 1)


def test_early_samples_are_judged_by_the_learners_weights(model: Path, tmp_path: Path) -> None:
    engine, never_loaded = engine_for(model), tmp_path / "first.safetensors"
    early = sample_early(engine, str(model), MAX_LENGTH)
    save_file({name: 1.5 * one for name, one in load_file(model / "model.safetensors").items()}, never_loaded)
    with pytest.raises(ModelError, match="differ from the learner's"):
        self_test(engine, never_loaded, model_path=str(model), dtype="float32", max_length=MAX_LENGTH, early=early)


def test_a_generation_config_that_would_change_the_sampling_does_not(tmp_path: Path) -> None:
    hostile = save_tiny_model(tmp_path / "hostile", "qwen2")
    settings = {"repetition_penalty": 1.3, "top_k": 5, "top_p": 0.5, "temperature": 0.2, "do_sample": True}
    (hostile / "generation_config.json").write_text(json.dumps(settings))
    check(engine_for(hostile), hostile)


def test_very_short_lengths_are_tested_as_far_as_they_go(model: Path) -> None:
    engine = TransformersEngine(
        str(model), slots=2, max_length=3, end_tokens=(), dtype="float32", device="cpu", kv_policy="keep", seed=0
    )
    check(engine, model, max_length=3)


def test_logprobs_before_the_temperature_are_refused(model: Path) -> None:
    class Raw(TransformersEngine):
        requests: dict[int, Request]

        def submit(self, request: Request) -> None:
            self.requests = {**getattr(self, "requests", {}), request.id: request}
            super().submit(request)

        def step(self) -> list[Completion]:
            return [
                msgspec.structs.replace(
                    completion,
                    logprobs=full_forward_logprobs(
                        model, msgspec.structs.replace(self.requests[completion.id], temperature=1.0), completion.tokens
                    ),
                )
                for completion in super().step()
            ]

    with pytest.raises(ModelError, match=r"log-probs at temperature 0.5 differ from the learner's by .* nats"):
        check(engine_for(model, Raw), model)


def test_an_engine_with_other_weights_is_refused(model: Path, tmp_path: Path) -> None:
    other = save_tiny_model(tmp_path / "other", "qwen2", seed=1)
    with pytest.raises(ModelError, match=r"less than 0.002 was expected"):
        check(engine_for(other), model)


def test_the_rounding_of_large_logits_in_float32_is_no_fault(tmp_path: Path) -> None:
    exact, large = (save_family("Llama", tmp_path / name, tie_word_embeddings=False) for name in ("exact", "large"))
    weights = load_file(exact / "model.safetensors")
    save_file(weights | {"lm_head.weight": weights["lm_head.weight"].float() + 1e4}, large / "model.safetensors")
    check(engine_for(exact), large)


def test_logprobs_that_are_no_numbers_are_refused(model: Path) -> None:
    class Broken(TransformersEngine):
        def step(self) -> list[Completion]:
            return [
                msgspec.structs.replace(completion, logprobs=np.full_like(completion.logprobs, np.nan))
                for completion in super().step()
            ]

    with pytest.raises(ModelError, match="by nan nats"):
        check(engine_for(model, Broken), model)


def judge_rounded(seed: int, rounding: float, fault=None) -> None:
    """Judge an engine whose logits are off by `rounding` at random, and which applies a processor of transformers."""
    torch.manual_seed(seed)
    logits, samples = 8 + 2 * torch.randn(9, 1, 500) + torch.randn(9, 16, 500), []
    for row, temperature in zip(logits, TEMPERATURES * 3, strict=True):
        tokens, logprobs = [0], []
        for exact in row:
            scores = (exact + rounding * torch.randn(500))[None] / temperature
            scores = (fault(torch.tensor([tokens]), scores) if fault else scores)[0].log_softmax(-1)
            tokens.append(int(scores.exp().multinomial(1)))
            logprobs.append(float(scores[tokens[-1]]))
        request = Request(id=0, prompt_tokens=np.int32([0]), max_tokens=16, temperature=temperature)
        end = Completion(id=0, tokens=np.int32(tokens[1:]), logprobs=np.float32(logprobs), spans=(), finish="length")
        samples.append((request, end))
    judge(samples, logits, rounding, "bfloat16")


@pytest.mark.parametrize("rounding", [0.01, 0.07, 0.3])
def test_rounding_of_any_size_is_no_fault(rounding: float) -> None:
    for seed in range(20):
        judge_rounded(seed, rounding)


@pytest.mark.parametrize(
    ("fault", "name"),
    [
        (TemperatureLogitsWarper(1.07), "1.05 times the temperature"),
        (RepetitionPenaltyLogitsProcessor(1.02), "a repetition penalty"),
        (TopPLogitsWarper(0.92), "top-p"),
    ],
)
def test_a_fault_of_the_size_of_rounding_is_found_by_its_direction(fault, name: str) -> None:
    for seed in range(5):
        with pytest.raises(ModelError, match=f"from those with {name}"):
            judge_rounded(seed, 0.07, fault)


def test_a_failure_with_speculative_decoding_names_it(model: Path, tmp_path: Path) -> None:
    suspect = suspect_of(
        plain_settings(ProducerSection, engine="vllm", engine_options={"speculative_config": {"method": "ngram"}})
    )
    other = save_tiny_model(tmp_path, "qwen2", seed=1) / "model.safetensors"
    with pytest.raises(ModelError, match=r"55005\); leave out producer.engine_options.speculative_config"):
        self_test(engine_for(model), other, model_path=str(model), dtype="float32", max_length=60, suspect=suspect)
    assert not suspect_of(plain_settings(ProducerSection, engine="vllm"))
