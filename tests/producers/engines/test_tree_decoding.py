"""The transformers engine decodes rollouts that begin alike once, and their distribution is that of plain sampling."""

from collections import Counter, defaultdict
from functools import cache
from itertools import count

import numpy as np
import pytest
import torch
from transformers import AutoModelForCausalLM

from gvm_stream.producers.engines.base import Request
from gvm_stream.producers.engines.transformers import draws, slots
from gvm_stream.producers.engines.transformers import engine as engine_module
from tests.support.distributions import assert_distributed, enumerated
from tests.support.effort import effort
from tests.support.tiny_models import FAMILIES, full_forward_logprobs, run, save_tiny_model

PROMPT, TEMPERATURE = tuple(range(5, 25)), 0.25
ids = count()


@pytest.fixture(scope="module")
def versions(tmp_path_factory):
    folder = tmp_path_factory.mktemp("versions")
    return [save_tiny_model(folder / str(seed), "llama", seed) for seed in range(2)]


@pytest.fixture
def slow_prefill(monkeypatch):
    monkeypatch.setattr(engine_module, "step_tokens", lambda *_: 6)
    monkeypatch.setattr(slots, "PREFILL_TOKENS", 6)


def engine_for(model, **keys):
    usual = {"slots": 64, "end_tokens": (), "kv_policy": "recompute", "dtype": "float32", "seed": 0}
    return engine_module.TransformersEngine(str(model), max_length=48, device="cpu", **usual | keys)


def group(size, prompt=PROMPT, **keys):
    keys = {"max_tokens": 3, "temperature": TEMPERATURE} | keys
    return [Request(id=next(ids), prompt_tokens=np.array(prompt, np.int32), **keys) for _ in range(size)]


@cache
def next_token(folder, temperature=TEMPERATURE):
    model = AutoModelForCausalLM.from_pretrained(folder).requires_grad_(False)
    return cache(lambda said: (model(torch.tensor([PROMPT + said])).logits[0, -1] / temperature).softmax(-1).numpy())


def responses(requests, completions):
    return [tuple(completions[one.id].tokens.tolist()) for one in requests]


def prefixes(said):
    return {one[:length] for one in said for length in range(len(one))}


@pytest.mark.parametrize("family", FAMILIES)
def test_each_distinct_prefix_of_a_group_is_computed_once(family, tmp_path):
    engine, requests, computed = engine_for(save_tiny_model(tmp_path, family)), group(32, max_tokens=6), []
    engine._model.get_input_embeddings().register_forward_pre_hook(lambda _, ids: computed.append(ids[0].numel()))
    said = responses(requests, completions := run(engine, requests))
    assert sum(computed) - (len(PROMPT) - 1) == engine.decoded_tokens == len(prefixes(said))
    assert 6 < engine.decoded_tokens < engine.generated_tokens == 32 * 6
    for one in requests:
        expected = full_forward_logprobs(tmp_path, one, completions[one.id].tokens)
        np.testing.assert_allclose(completions[one.id].logprobs, expected, atol=1e-4)


@pytest.mark.parametrize("dtype", ["float32", "bfloat16", "float16"])
@pytest.mark.parametrize("steps_between", [1, 9])
def test_later_rounds_compute_only_new_prefixes(steps_between, dtype, versions, monkeypatch):
    monkeypatch.setattr(draws, "MIN_LOGPROB", -99)
    engine, requests, ended = engine_for(versions[0], dtype=dtype), group(32, max_tokens=5, keep_prompt=True), []
    for first in range(0, 32, 8):
        for one in requests[first : first + 8]:
            engine.submit(one)
        ended += [done for _ in range(steps_between) for done in engine.step()]
    said = responses(requests, {done.id: done for done in ended} | run(engine, []))
    assert (engine.prefilled_tokens, engine.decoded_tokens) == (len(PROMPT) - 1, len(prefixes(said)))


@pytest.mark.parametrize("slot_count", [5, 64, 4000])
def test_responses_are_independent_and_have_the_enumerated_probabilities(slot_count, versions):
    end, stop = next_token(versions[0])(()).argsort()[-3:-1].tolist()
    requests = group(4000 if slot_count > 5 else 1500, stop_token_ids=(stop,))
    completions = run(engine_for(versions[0], slots=slot_count, end_tokens=[end]), requests)
    said, exact = responses(requests, completions), enumerated(next_token(versions[0]), 3, {end, stop})
    assert_distributed(said, exact)
    pairs = {(one, other): exact[one] * exact[other] for one in exact for other in exact}
    assert_distributed(list(zip(said[::2], said[1::2], strict=True)), pairs)
    assert all((done.finish == "stop") == (done.tokens[-1] in (end, stop)) for done in completions.values())


def test_requests_of_one_prompt_keep_their_own_settings(versions):
    first = next_token(versions[0])(())
    likeliest = int(first.argmax())
    kinds = [
        ({}, enumerated(next_token(versions[0]), 3)),
        ({"max_tokens": 2}, enumerated(next_token(versions[0]), 2)),
        ({"temperature": 0.15}, enumerated(next_token(versions[0], 0.15), 3)),
        ({"stop_token_ids": (likeliest,)}, enumerated(next_token(versions[0]), 3, {likeliest})),
    ]
    groups = [group(500, **keys) for keys, _ in kinds] + [group(500, top_p=0.01), group(500, temperature=0.0)]
    completions = run(engine_for(versions[0], slots=500), [one for mixed in zip(*groups, strict=True) for one in mixed])
    for requests, (_, exact) in zip(groups, kinds, strict=False):
        assert_distributed(responses(requests, completions), exact)
    assert [said[0] for said in set(responses(groups[-2] + groups[-1], completions))] == [likeliest]


@pytest.mark.parametrize("kv_policy", ["recompute", "keep"])
def test_cancelled_siblings_and_interrupted_prefills_favour_no_response(kv_policy, versions, slow_prefill):
    engine, said = engine_for(versions[0], kv_policy=kv_policy), []
    for version in range(1, 41):
        run(engine, group(2))
        for one in (requests := group(60)):
            engine.submit(one)
        ended = engine.step()
        engine.abort([one.id for one in requests[:10]])
        engine.load_weights(versions[0] / "model.safetensors", version)
        said += responses(requests[10:], {done.id: done for done in ended} | run(engine, []))
    assert_distributed(said, enumerated(next_token(versions[0]), 3))


def test_every_token_has_the_distribution_of_its_policy_version(versions):
    engine, ended, after = engine_for(versions[0], slots=200), [], defaultdict(list)
    for one in group(6000, keep_prompt=True):
        engine.submit(one)
    while engine.has_work():
        ended += engine.step() + engine.step()
        engine.load_weights(versions[(engine.version + 1) % 2] / "model.safetensors", engine.version + 1)
    for done in ended:
        for version, start, end in done.spans:
            for index in range(start, end):
                after[version % 2, tuple(done.tokens[:index].tolist())].append(int(done.tokens[index]))
    frequent = {key: tokens for key, tokens in after.items() if len(tokens) > 60}
    assert len({(version, len(said)) for version, said in frequent}) >= 5
    for (version, said), tokens in frequent.items():
        assert_distributed(tokens, dict(enumerate(next_token(versions[version])(said))))


def test_the_seed_decides_the_responses(versions):
    requests = group(40)
    first, again, other = (
        responses(requests, run(engine_for(versions[0], slots=8, seed=s), requests)) for s in (1, 1, 2)
    )
    assert first == again != other


@pytest.mark.parametrize("seed", range(effort(3, 12)))
def test_groups_stay_exact_through_rounds_evictions_aborts_and_updates(seed, versions, slow_prefill, monkeypatch):
    rng, kv_policy, slot_count = np.random.default_rng(seed), ("recompute", "keep")[seed % 2], (4, 9, 24)[seed % 3]
    monkeypatch.setattr(draws, "SPARE_DRAWS", int(rng.choice([2, 64])))
    monkeypatch.setattr(draws, "MAX_NODES", int(rng.choice([12, 1000])))
    engine = engine_for(versions[0], slots=slot_count, kv_policy=kv_policy, end_tokens=range(6))
    prompts = [(*PROMPT[:common], *rng.integers(0, 60, own)) for common in (0, 20) for own in (1, 12, 21)]
    requests, ended = [], []
    for _ in range(70):
        size, prompt = rng.choice([0, 0, 1, 5]), prompts[rng.integers(len(prompts))]
        for one in group(size, prompt, max_tokens=7, temperature=0.1, keep_prompt=bool(rng.integers(2))):
            requests.append(one)
            engine.submit(one)
        engine.abort([one for one in engine.progress() if rng.random() < 0.02])
        if rng.random() < 0.08:
            engine.load_weights(versions[(engine.version + 1) % 2] / "model.safetensors", engine.version + 1)
        ended += engine.step()
        assert engine.load().running <= slot_count
    ended += run(engine, []).values()
    assert Counter(done.id for done in ended) == Counter(one.id for one in requests)
    assert engine.decoded_tokens < engine.generated_tokens == sum(len(done.tokens) for done in ended)
    for one, done in zip(requests, sorted(ended, key=lambda done: done.id), strict=True):
        for version, start, end in done.spans[: 1 if kv_policy == "keep" else None]:
            expected = full_forward_logprobs(versions[version % 2], one, done.tokens)
            np.testing.assert_allclose(done.logprobs[start:end], expected[start:end], atol=2e-4)
