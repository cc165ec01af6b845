"""The transformers engine computes a common prefix once for each policy version, and holds it once."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from safetensors.torch import load_file, save_file

from gvm_stream.models.loading import load_base
from gvm_stream.producers.engines.base import Request
from gvm_stream.producers.engines.transformers.engine import TransformersEngine
from gvm_stream.producers.engines.transformers.prefix_cache import PrefixCache
from tests.support.effort import effort
from tests.support.families import FAMILIES, OTHER_FAMILIES, save_family
from tests.support.tiny_models import full_forward_logprobs, run, save_tiny_model

PREFIX = list(range(5, 45))


@pytest.fixture(scope="module")
def versions(tmp_path_factory):
    folder = tmp_path_factory.mktemp("versions")
    return [save_tiny_model(folder / str(seed), "llama", seed) for seed in range(2)]


def engine_for(model, slots=16, kv_policy="recompute", dtype="float32"):
    options = {"max_length": 64, "end_tokens": (), "device": "cpu", "seed": 0}
    return TransformersEngine(str(model), slots=slots, kv_policy=kv_policy, dtype=dtype, **options)


def request(number, tokens, max_tokens=3, keep=False):
    tokens = np.array(tokens, np.int32)
    return Request(id=number, prompt_tokens=tokens, max_tokens=max_tokens, temperature=1.0, keep_prompt=keep)


def counted(engine):
    tokens = []
    engine._model.get_input_embeddings().register_forward_pre_hook(lambda _, ids: tokens.append(ids[0].numel()))
    return tokens


def assert_exact(model, requests, completions):
    for one in requests:
        expected = full_forward_logprobs(model, one, completions[one.id].tokens)
        np.testing.assert_allclose(completions[one.id].logprobs, expected, rtol=0, atol=2e-5)


@pytest.mark.parametrize("kv_policy", ["recompute", "keep"])
@pytest.mark.parametrize("wave", [1, 16, 20])
def test_a_common_prefix_is_computed_once_for_each_version(wave, kv_policy, versions):
    engine = engine_for(versions[0], kv_policy=kv_policy)
    tokens = counted(engine)
    for version, model in enumerate(versions):
        engine.load_weights(model / "model.safetensors", version)
        tokens.clear()
        requests = [request(i, [*PREFIX, i, 1, 2], 1 + i % 4) for i in range(20)]
        for first in range(0, 20, wave):
            assert_exact(model, requests[first : first + wave], run(engine, requests[first : first + wave]))
        assert sum(tokens) == len(PREFIX) + sum(2 + one.max_tokens for one in requests)


@pytest.mark.parametrize(("keep", "again"), [(True, 0), (False, 16 * 9)])
def test_the_next_round_of_a_group_finds_its_prompt_cached(keep, again, versions):
    engine = engine_for(versions[0], slots=32)
    for first, prefilled in ((0, len(PREFIX) + 16 * 9), (32, again)):
        before = engine.prefilled_tokens
        lengths = [1 + i % 3 + 3 * bool(first) for i in range(32)]  # other ones, for which no draws are cached
        requests = [request(first + i, [*PREFIX, *[i // 2] * 10], lengths[i], keep) for i in range(32)]
        assert_exact(versions[0], requests, run(engine, requests))
        assert engine.prefilled_tokens - before == prefilled
    assert not len(engine._runner._prefixes.shared_tokens()[0])


def test_a_common_prefix_is_held_once_and_a_rare_one_in_its_slots():
    cache = PrefixCache(length=100, shared_rows=4)
    prefill = cache.place({slot: np.array([*PREFIX, *[slot // 2] * 20], np.int32) for slot in range(32)})
    addresses, has = cache.shared_tokens()
    assert (len(addresses), has.all()) == (len(PREFIX), True)
    assert (len(prefill.missing), len(prefill.copies[0])) == (len(PREFIX) + 16 * 20, 16 * 20)


@settings(max_examples=effort(6, 25))
@given(st.integers(0, 10_000), st.sampled_from([1, 3, 9, 24]), st.sampled_from(["recompute", "keep"]))
def test_logprobs_are_exact_through_evictions_aborts_and_updates(versions, seed, slots, kv_policy):
    rng, engine = np.random.default_rng(seed), engine_for(versions[0], slots, kv_policy)
    prompts, requests, completions = [PREFIX], [], {}
    for _ in range(25):
        for _ in range(rng.choice([0, 1, 6])):
            before = prompts[rng.integers(len(prompts))]
            prompts.append([*before[: rng.choice([0, 10, 20, 35, 50])], *rng.integers(0, 60, rng.choice([0, 3, 30]))])
            prompts[-1] = prompts[-1][:55] or [1]
            requests.append(request(len(requests), prompts[-1], int(rng.integers(1, 9)), rng.random() < 0.6))
            engine.submit(requests[-1])
        if rng.random() < 0.2:
            engine.abort([int(rng.integers(len(requests) + 1))])
        if rng.random() < 0.15:
            engine.load_weights(versions[(engine.version + 1) % 2] / "model.safetensors", engine.version + 1)
        completions |= {done.id: done for done in engine.step()}
    completions |= run(engine, [])
    for one in requests:
        done = completions[one.id]
        for version, start, end in done.spans[: 1 if kv_policy == "keep" else None]:
            expected = full_forward_logprobs(versions[version % 2], one, done.tokens)
            np.testing.assert_allclose(done.logprobs[start:end], expected[start:end], rtol=0, atol=2e-5)


def test_a_prompt_with_broken_numbers_harms_none_that_share_its_prefix_or_its_slot(versions, tmp_path):
    weights = load_file(versions[0] / "model.safetensors")
    weights["model.embed_tokens.weight"][0] = torch.nan
    save_file(weights, tmp_path / "broken.safetensors", metadata={"format": "pt"})
    engine = engine_for(versions[0], slots=3)
    engine.load_weights(tmp_path / "broken.safetensors", 1)
    requests = [request(i, [*PREFIX, *[1 + i] * (1 + 3 * i), int(i != 1), 2], 1) for i in range(7)]
    completions = run(engine, requests)
    assert [one.id for one in requests if completions[one.id].finish == "error"] == [1]
    assert_exact(versions[0], [one for one in requests if one.id != 1], completions)


@pytest.mark.parametrize(
    "family", [name for name in FAMILIES | OTHER_FAMILIES if name not in ("Qwen3.5", "Qwen3-Next", "LFM2")]
)
def test_every_family_attends_to_a_shared_prefix_as_to_its_own(family, tmp_path):
    window = {"sliding_window": 64} if "sliding_window" in (FAMILIES | OTHER_FAMILIES)[family].text else {}
    folder = save_family(family, tmp_path, **window)
    engine, model = engine_for(folder), load_base(str(folder), torch.float32)[0]
    requests = [request(i, [*PREFIX[: 20 + 4 * i], 50 + i], 4) for i in range(4)] + [request(4, [7, 8], 4)]
    requests += [request(5 + i, PREFIX, 4) for i in range(4)]
    completions = run(engine, requests)
    assert engine._runner.shares
    assert engine.decoded_tokens < engine.generated_tokens
    for one in requests:
        tokens = torch.tensor([*one.prompt_tokens.tolist(), *completions[one.id].tokens.tolist()])
        with torch.no_grad():
            expected = model(input_ids=tokens[None]).logits[0, -5:-1].log_softmax(-1).gather(1, tokens[-4:, None])
        np.testing.assert_allclose(completions[one.id].logprobs, expected[:, 0], rtol=0, atol=1e-4)
