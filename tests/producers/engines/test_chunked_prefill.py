"""The transformers engine spreads a long prefill over steps, and samples as if it had not."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from gvm_stream.models.loading import load_base
from gvm_stream.producers.engines.base import Request
from gvm_stream.producers.engines.transformers import cohorts, slots
from gvm_stream.producers.engines.transformers import engine as engine_module
from tests.support.families import save_family
from tests.support.tiny_models import full_forward_logprobs, random_prompts, requests_for, run, save_tiny_model

BUDGET = 10
LONG = random_prompts(6, shortest=51, longest=51)


@pytest.fixture(autouse=True)
def small_steps(monkeypatch):
    monkeypatch.setattr(engine_module, "step_tokens", lambda *_: BUDGET)
    monkeypatch.setattr(slots, "PREFILL_TOKENS", BUDGET)
    monkeypatch.setattr(cohorts, "MIN_COLUMNS", 5)
    for runner in (slots.SlotRunner, cohorts.CohortRunner):
        monkeypatch.setattr(runner, "admitted_tokens", 40)


@pytest.fixture(params=["slots", "cohorts"])
def runner(request, monkeypatch):
    monkeypatch.setattr(engine_module, "attends_to_all", lambda *_: request.param == "slots")


@pytest.fixture(scope="module")
def versions(tmp_path_factory):
    return [save_tiny_model(tmp_path_factory.mktemp("version"), "llama", seed) for seed in range(2)]


def started(model, requests=(), kv_policy="recompute"):
    options = {"slots": 4, "max_length": 56, "end_tokens": (), "device": "cpu", "dtype": "float32", "seed": 0}
    engine = engine_module.TransformersEngine(str(model), kv_policy=kv_policy, **options)
    for request in requests:
        engine.submit(request)
    return engine


def test_each_of_many_long_prompts_is_answered_before_the_next_is_prefilled(runner, versions):
    engine, order = started(versions[0], requests_for(LONG, max_tokens=3)), []
    while engine.has_work():
        activity = engine.activity
        order += [(one.id, engine.prefilled_tokens) for one in engine.step()]
        assert engine.activity > activity
    assert order == [(id, 50 * (id + 1)) for id in range(6)]


def test_neither_a_step_nor_an_update_computes_a_long_prompt_at_once(runner, versions):
    engine, tokens = started(versions[0], requests_for(LONG[:1], max_tokens=3)), []
    engine.step()
    engine._model.get_input_embeddings().register_forward_pre_hook(lambda _, ids: tokens.append(ids[0].numel()))
    while engine.has_work():
        tokens.clear()
        if engine.progress()[0] and not engine.version:
            engine.load_weights(versions[1] / "model.safetensors", 1)
        else:
            engine.step()
        assert 0 < sum(tokens) < 2 * BUDGET


def test_an_abort_ends_a_prefill(runner, versions):
    engine = started(versions[0], requests_for(LONG[:1], max_tokens=3))
    engine.step()
    engine.abort([0])
    assert not engine.prefilling
    assert [(one.finish, one.tokens.size) for one in engine.step()] == [("abort", 0)]
    assert not engine.has_work()


@pytest.mark.parametrize("kv_policy", ["recompute", "keep"])
@pytest.mark.parametrize("seed", range(1))
def test_logprobs_are_exact_through_ends_aborts_and_updates_within_prefills(runner, versions, kv_policy, seed):
    rng, engine, requests, ended = np.random.default_rng(seed), started(versions[0], kv_policy=kv_policy), [], []
    while len(requests) < 30 or engine.has_work():
        if len(requests) < 30 and rng.random() < 0.4:
            tokens, cap = LONG[rng.integers(3)][: rng.choice([1, 20, 35, 51])], int(rng.choice([2, 5]))
            keep = rng.random() < 0.5
            requests.append(
                Request(id=len(requests), prompt_tokens=tokens, max_tokens=cap, temperature=1.0, keep_prompt=keep)
            )
            engine.submit(requests[-1])
        if rng.random() < 0.1:
            engine.abort(rng.permutation(sorted(engine.progress())[:4])[:1].tolist())
        if rng.random() < 0.08:
            engine.load_weights(versions[(engine.version + 1) % 2] / "model.safetensors", engine.version + 1)
        ended += engine.step()
    assert sorted(one.id for one in ended) == list(range(30))
    assert {one.finish for one in ended} == {"length", "abort"}
    assert engine.generated_tokens == sum(one.tokens.size for one in ended)
    for one in ended:
        for version, start, end in one.spans[: 1 if kv_policy == "keep" else None]:
            expected = full_forward_logprobs(versions[version % 2], requests[one.id], one.tokens)
            np.testing.assert_allclose(one.logprobs[start:end], expected[start:end], rtol=0, atol=2e-5)


@pytest.mark.parametrize("family", ["Qwen3.5", "LFM2", "Gemma-3"])
def test_recurrent_layers_and_sliding_windows_stay_exact(family, tmp_path):
    folder, requests = save_family(family, tmp_path), requests_for([LONG[0][:31], LONG[1][:9]], max_tokens=3)
    engine, model = started(folder), load_base(str(folder), torch.float32)[0]
    ended = run(engine, requests)
    for one in requests:
        tokens = torch.tensor([*one.prompt_tokens.tolist(), *ended[one.id].tokens.tolist()])
        expected = model(input_ids=tokens[None]).logits[0, -4:-1].log_softmax(-1).gather(1, tokens[-3:, None])
        np.testing.assert_allclose(ended[one.id].logprobs, expected[:, 0].detach(), rtol=0, atol=1e-4)
