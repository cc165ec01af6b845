"""With the asynchronous scheduling of GPUs, a step is in flight when weights arrive. Every token keeps its version."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

import httpx2
import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file
from transformers import AutoModelForCausalLM, DynamicCache

from gvm_stream.config import Config, DataSection, LearnerSection, ModelSection, ProducerSection, SamplingSection
from gvm_stream.errors import WeightsError
from gvm_stream.producers import main
from gvm_stream.producers.engines.base import Completion, Engine, Request
from gvm_stream.producers.engines.vllm.server_engine import VllmServerEngine
from gvm_stream.stream.weights.causal_lm import expected_shapes
from tests.support.adapters import RANK, Adapted
from tests.support.asynchronous_vllm import scheduling_as_on_a_gpu
from tests.support.families import save_family
from tests.support.plain import plain_settings
from tests.support.tiny_models import (
    VOCABULARY,
    cache_argument,
    full_forward_logprobs,
    random_prompts,
    requests_for,
    run,
    save_tiny_model,
)
from tests.support.vllm_server_process import FLAGS, vllm_serve

pytestmark = pytest.mark.vllm
POLICIES = pytest.mark.parametrize("kv_policy", ["recompute", "keep"])
WEIGHTS = "model.safetensors"


@pytest.fixture(autouse=True)
def no_cuda_stream(monkeypatch: pytest.MonkeyPatch) -> None:
    """vLLM replaces this once a process, which the tests of NCCL undo with their own replacement."""
    monkeypatch.setattr("torch.cuda.current_stream", lambda *_: None)


@pytest.fixture(scope="module")
def models(tmp_path_factory: pytest.TempPathFactory) -> list[Path]:
    return [save_tiny_model(tmp_path_factory.mktemp("model"), "one-head", seed) for seed in range(3)]


@pytest.fixture(scope="module")
def heads(tmp_path_factory: pytest.TempPathFactory, models: list[Path]) -> list[Path]:
    """Models that differ only in their output layers, so that it does not matter which has computed a key or value."""
    folders = [save_tiny_model(tmp_path_factory.mktemp("head"), "one-head", seed=0) for _ in models]
    for folder, model in zip(folders, models, strict=True):
        weights = {name: tensor.clone() for name, tensor in load_file(folder / WEIGHTS).items()}
        weights["lm_head.weight"] = load_file(model / WEIGHTS)["lm_head.weight"]
        save_file(weights, folder / WEIGHTS, {"format": "pt"})
    return folders


def asynchronous_engine(model: Path, kv_policy: str):
    from tests.support.shared_vllm import shared_engine

    return shared_engine(model, slots=8, max_length=80, kv_policy=kv_policy, asynchronous=True)


def in_flight(engine) -> int:
    """Return the number of tokens in the steps that vLLM has started and whose outputs it has not taken."""
    return sum(scheduled.total_num_scheduled_tokens for _, scheduled, _ in engine._core.engine_core.batch_queue)


def with_updates_in_flight(engine: Engine, requests: list[Request], files: Sequence[Path]) -> dict[int, Completion]:
    """Generate with the first of the files, which is loaded, and after every few steps with the next."""
    for request in requests:
        engine.submit(request)
    ended = []
    for version, file in enumerate(files[1:], start=1):
        for _ in range(4):
            ended += engine.step()
        assert in_flight(engine)
        engine.load_weights(file, version)
    return {completion.id: completion for completion in ended} | run(engine, [])


@torch.no_grad()
def assert_versions_are_right(models: Sequence, request: Request, completion: Completion, kv_policy: str) -> None:
    """Every token has the log-prob of the model that its span names, and the other models would give it another."""
    sequence = torch.tensor([[*request.prompt_tokens, *completion.tokens]]).long()
    prompt = len(request.prompt_tokens)

    def logprobs(spans) -> np.ndarray:
        cache, logits = DynamicCache(), []
        for version, start, end in spans:
            if kv_policy == "recompute":
                cache = DynamicCache()
            new = sequence[:, cache.get_seq_length() : prompt + end - 1]
            logits.append(models[version](new, **cache_argument(cache)).logits[0, start - end :])
        return torch.cat(logits).log_softmax(-1).gather(1, sequence[0, prompt:, None])[:, 0].numpy()

    np.testing.assert_allclose(completion.logprobs, logprobs(completion.spans), rtol=0, atol=1e-4)
    if len(completion.spans) > 1:
        (old, _, change), (new, _, end), *rest = completion.spans
        too_early = logprobs([(old, 0, change - 1), (new, change - 1, end), *rest] if change > 1 else [(new, 0, end)])
        assert abs(too_early[change - 1] - completion.logprobs[change - 1]) > 1e-4


def assert_heads_are_right(heads: list[Path], request: Request, completion: Completion) -> None:
    """The versions take the `heads` in turn."""
    expected = [full_forward_logprobs(head, request, completion.tokens) for head in heads]
    by_spans = [expected[version % len(heads)][start:end] for version, start, end in completion.spans]
    np.testing.assert_allclose(completion.logprobs, np.concatenate(by_spans), rtol=0, atol=1e-4)


@POLICIES
def test_the_step_in_flight_has_the_old_version(models: list[Path], kv_policy: str) -> None:
    engine = asynchronous_engine(models[0], kv_policy)
    requests = requests_for(random_prompts(4))
    requests.append(Request(id=4, prompt_tokens=requests[0].prompt_tokens, max_tokens=4, temperature=1.0))
    ended = with_updates_in_flight(engine, requests, [model / WEIGHTS for model in models])
    references = [AutoModelForCausalLM.from_pretrained(model) for model in models]
    for request in requests:
        assert_versions_are_right(references, request, ended[request.id], kv_policy)
    assert ended[0].spans == ((0, 0, 4), (1, 4, 8), (2, 8, 12))  # no step is computed in vain
    assert ended[4].spans == ((0, 0, 4),)  # it has ended in flight
    assert engine.generated_tokens == 4 * 12 + 4


@POLICIES
def test_the_step_in_flight_has_the_old_adapter(tmp_path: Path, kv_policy: str, monkeypatch) -> None:
    monkeypatch.setattr(main, "end_token_ids", lambda *_: ())
    base = save_family("Llama", tmp_path / "base")
    versions = [Adapted(base, tmp_path / f"v{seed}", seed) for seed in range(3)]
    options = {"kv_cache_memory_bytes": 1 << 26}
    config = plain_settings(
        Config,
        model=ModelSection(path=str(base), dtype="float32"),
        data=DataSection(train="unused", max_prompt_tokens=20),
        sampling=SamplingSection(max_tokens=12),
        learner=plain_settings(LearnerSection, lora_rank=RANK),
        producer=plain_settings(
            ProducerSection, engine="vllm", engine_options=options, weights="adapter", kv_policy=kv_policy
        ),
    )
    with scheduling_as_on_a_gpu():
        engine = main.prepare_engine(config, "test")[0]()
    requests = requests_for(random_prompts(3))
    with closing(engine):
        engine.load_weights(versions[0].path, 0)
        ended = with_updates_in_flight(engine, requests, [version.path for version in versions])
    for request in requests:
        assert [version for version, _, _ in ended[request.id].spans] == [0, 1, 2]
        assert_versions_are_right([version.model for version in versions], request, ended[request.id], kv_policy)


@POLICIES
def test_versions_are_right_when_requests_are_preempted_aborted_and_share_prefixes(heads, kv_policy: str) -> None:
    from tests.support.shared_vllm import start

    with scheduling_as_on_a_gpu():
        engine = start(heads[0], slots=16, max_length=80, kv_policy=kv_policy, num_gpu_blocks_override=11)
    requests = requests_for(random_prompts(2, shortest=56, longest=58) * 8, max_tokens=20)
    ended = []
    with closing(engine):
        for request in requests:
            engine.submit(request)
        while engine.has_work():
            for _ in range(5):
                ended += engine.step()
            version = engine.version + 1
            if version == 2:
                assert in_flight(engine)
                engine.abort([0])
            engine.load_weights(heads[version % len(heads)] / WEIGHTS, version)
        assert engine.load().preemptions
    assert engine.prefilled_tokens < sum(len(request.prompt_tokens) for request in requests)
    assert sorted((one.id, one.finish) for one in ended) == [(0, "abort"), *((id, "length") for id in range(1, 16))]
    for completion in ended:
        assert_heads_are_right(heads, requests[completion.id], completion)


def test_the_device_is_idle_before_any_weight_changes(models: list[Path], monkeypatch) -> None:
    """Also if all requests of the step in flight have been aborted."""
    engine = asynchronous_engine(models[0], "keep")
    for request in requests_for(random_prompts(2)):
        engine.submit(request)
    engine.step()
    engine.abort([0, 1])
    assert in_flight(engine)
    executor, calls = engine._core.engine_core.model_executor, []
    call = executor.collective_rpc

    def recorded(method, *arguments, **keywords):
        calls.append((method, in_flight(engine)))
        return call(method, *arguments, **keywords)

    monkeypatch.setattr(executor, "collective_rpc", recorded)
    engine.load_weights(models[1] / WEIGHTS, 1)
    assert calls[0][0] == "synchronize_device"
    assert calls[-3:] == [("start_weight_update", 0), ("update_weights", 0), ("finish_weight_update", 0)]


@POLICIES
def test_the_canary_and_a_refused_update_leave_the_requests_in_flight_right(heads, kv_policy, tmp_path) -> None:
    engine = asynchronous_engine(heads[0], kv_policy)
    requests = requests_for(random_prompts(4), max_tokens=16)
    for request in requests:
        engine.submit(request)
    engine.step()
    with pytest.raises(WeightsError):
        engine.load_weights(tmp_path / WEIGHTS, 2)
    engine.step()
    engine.load_weights(heads[1] / WEIGHTS, 1)
    canary = random_prompts(1, seed=1, shortest=20)[0]
    expected = full_forward_logprobs(heads[1], requests_for([canary[:1]])[0], canary[1:])
    np.testing.assert_allclose(engine.score(canary)[0], expected, rtol=0, atol=1e-4)
    for id, completion in run(engine, []).items():
        assert completion.spans == ((0, 0, 2), (1, 2, 16))
        assert_heads_are_right(heads, requests[id], completion)


def test_a_server_finishes_its_step_in_flight_with_the_old_version(heads: list[Path], tmp_path: Path) -> None:
    requests = requests_for(random_prompts(4), max_tokens=3000)
    with vllm_serve(heads[0], tmp_path / "log", flags=[*FLAGS, "--async-scheduling"]) as served:
        settings = httpx2.get(f"{served.url}/server_info?config_format=json", timeout=120).json()["vllm_config"]
        assert settings["scheduler_config"]["async_scheduling"]
        engine = VllmServerEngine(
            [served.url],
            expected_shapes(str(heads[0])),
            slots=4,
            max_length=4000,
            vocabulary=VOCABULARY,
            end_tokens=(),
            kv_policy="keep",
        )
        with closing(engine):
            for request in requests:
                engine.submit(request)
            for version, head in enumerate(heads):
                engine.load_weights(head / WEIGHTS, version)
                engine.step()
                before = engine.progress()
                while any(tokens < before[id] + 10 for id, tokens in engine.progress().items()):
                    assert engine.step() == []
            engine.abort(list(before))
            ended = run(engine, [])
    for request in requests:
        assert [version for version, _, _ in ended[request.id].spans] == [0, 1, 2]
        assert_heads_are_right(heads, request, ended[request.id])
