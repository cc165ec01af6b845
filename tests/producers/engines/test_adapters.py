"""Engines that load adapters beside their base model compute what the learner's model does."""

from __future__ import annotations

import os
from contextlib import closing, contextmanager
from importlib.util import find_spec

import numpy as np
import pytest
import torch
from msgspec.structs import replace

from gvm_stream.config import Config, DataSection, LearnerSection, ModelSection, ProducerSection, SamplingSection
from gvm_stream.config.rules.engine import adapter_problem
from gvm_stream.errors import ModelError, WeightsError
from gvm_stream.learner.lora import adapter_file, adapter_weights
from gvm_stream.models.loading import load_base
from gvm_stream.producers import main
from gvm_stream.producers.head_start import HeadStart
from gvm_stream.producers.quantized_base import quantized_base
from gvm_stream.stream.weights.adapter_file import write_adapter_folder
from tests.support.adapters import RANK, Adapted
from tests.support.families import FAMILIES, VISION_FAMILIES, save_family
from tests.support.plain import plain_settings
from tests.support.tiny_models import random_prompts, requests_for, run

VLLM, LONG = pytest.mark.vllm, pytest.mark.long
PROMPTS = random_prompts(3, shortest=40, longest=70)  # longer than a block of vLLM's prefix cache


@pytest.fixture(autouse=True)
def endless(monkeypatch):
    monkeypatch.setattr(main, "end_token_ids", lambda *_: ())


@contextmanager
def configured(kind, base, dtype="float32", quantization="", kv_policy="recompute"):
    options = {"kv_cache_memory_bytes": 1 << 26} if kind == "vllm" else {}
    producer = plain_settings(
        ProducerSection, engine=kind, engine_options=options, weights="adapter", slots=4, kv_policy=kv_policy
    )
    sections = {
        "model": ModelSection(path=str(base), dtype=dtype, quantization=quantization),
        "data": DataSection(train="unused", max_prompt_tokens=80),
        "sampling": SamplingSection(max_tokens=400),
        "learner": plain_settings(LearnerSection, lora_rank=RANK),
    }
    if kind != "vllm-server":
        yield plain_settings(Config, producer=producer, **sections)
        return
    from tests.support.vllm_server_process import FLAGS, vllm_serve

    flags = [*FLAGS, "--enable-lora", f"--dtype={dtype}", *["--quantization=bitsandbytes"] * bool(quantization)]
    with vllm_serve(base, base / "log", flags=flags, variables={"VLLM_ALLOW_RUNTIME_LORA_UPDATING": "1"}) as served:
        yield plain_settings(
            Config, producer=replace(producer, servers=(served.url,), weights_cache=str(base.parent)), **sections
        )


def started(config):
    return closing(main.prepare_engine(config, "test")[0]())


def difference(engine, adapted):
    """Return the mean difference from the learner's log-probs, in generation or in scores, whichever is greater."""
    ends = run(engine, requests_for(PROMPTS, max_tokens=6))
    sampled = [ends[id].logprobs - adapted.logprobs(prompt, ends[id].tokens) for id, prompt in enumerate(PROMPTS)]
    scored = engine.score(PROMPTS[0]) - adapted.logprobs(PROMPTS[0][:1], PROMPTS[0][1:])
    return max(np.abs(sampled).mean(), np.abs(scored).mean())


def untrained(adapted):
    """Return a file with the adapter as the learner first publishes it."""
    factors = {name: one * ("lora_A" in name) for name, one in adapter_weights(adapted.model).items()}
    (path := adapted.path.with_name("untrained")).write_bytes(adapter_file(adapted.model, factors))
    return path


def updated_in_flight(engine, versions):
    for request in requests_for(PROMPTS, max_tokens=400):
        engine.submit(request)
    for version, adapted in enumerate(versions):
        engine.load_weights(adapted.path, version)
        assert engine.step() == []
        before = engine.progress()
        while any(tokens < before[id] + 10 for id, tokens in engine.progress().items()):
            assert engine.step() == []
    engine.abort(list(before))
    return run(engine, [])


@pytest.mark.parametrize("kind", ["transformers", *(pytest.param(one, marks=VLLM) for one in ("vllm", "vllm-server"))])
def test_updates_reach_running_and_later_requests_and_unfit_ones_change_nothing(kind, tmp_path):
    base = save_family("Qwen2", tmp_path / "base")
    versions = [Adapted(base, tmp_path / f"v{seed}", seed) for seed in range(3)]
    (tmp_path / "cut").write_bytes(versions[0].path.read_bytes()[:-9])
    unfit = {
        tmp_path / "cut": "cannot be read",
        base / "model.safetensors": "an adapter was expected",
        Adapted(base, tmp_path / "rank", 0, lora_rank=2).path: r"as \[2, 128\], expected \[4, 128\]",
        Adapted(base, tmp_path / "alpha", 0, lora_alpha=1.0).path: "lora_alpha as 1.0, expected 6.0",
    }
    with configured(kind, base) as config:
        with started(config) as engine:
            for id, end in updated_in_flight(engine, versions).items():
                assert [version for version, _, _ in end.spans] == [0, 1, 2]
                for version, start, stop in end.spans:
                    expected = versions[version].logprobs(PROMPTS[id], end.tokens)
                    np.testing.assert_allclose(end.logprobs[start:stop], expected[start:stop], atol=1e-4)
            HeadStart().self_test(config, engine, versions[2].path)
            versions[2].path.unlink()
            for path, words in unfit.items():
                with pytest.raises(WeightsError, match=words):
                    engine.load_weights(path, 3)
            assert engine.version == 2
            assert difference(engine, versions[2]) < 1e-4 < 0.1 < difference(engine, versions[1])
        if kind != "vllm":  # a second producer at the same server, or an evaluation
            (saved := tmp_path / "saved").mkdir()
            write_adapter_folder(versions[0].path, saved, str(base))
            with started(replace(config, model=replace(config.model, path=str(saved)))) as engine:
                assert difference(engine, versions[0]) < 1e-4
        if kind == "vllm-server":
            assert len(list(tmp_path.glob("gvm-stream-adapter-*"))) == 1
            with pytest.raises(ModelError, match="--max-lora-rank 64"):
                started(replace(config, learner=plain_settings(LearnerSection, lora_rank=40)))
            with pytest.raises(ModelError, match="--max-logprobs 69"):
                started(replace(config, sampling=SamplingSection(max_tokens=9, top_k=50)))


@pytest.mark.parametrize("kind", ["transformers", pytest.param("vllm", marks=[VLLM, LONG])])
def test_running_requests_may_keep_their_cache_and_later_ones_do_not_use_it(kind, tmp_path):
    base = save_family("Llama", tmp_path / "base")
    old, new = (Adapted(base, tmp_path / f"v{seed}", seed) for seed in range(2))
    with configured(kind, base, kv_policy="keep") as config, started(config) as engine:
        end = updated_in_flight(engine, [old, new])[0]
        assert difference(engine, new) < 1e-4
    tokens, first = torch.tensor([[*PROMPTS[0], *end.tokens]]).long(), end.spans[1][1]
    cached = len(PROMPTS[0]) + first - 1
    with torch.no_grad():
        logits = new.model(tokens[:, cached:-1], past_key_values=old.model(tokens[:, :cached]).past_key_values).logits
    expected = logits[0].log_softmax(-1).gather(1, tokens[0, cached + 1 :, None])[:, 0]
    np.testing.assert_allclose(end.logprobs[first:], expected, atol=1e-4)


@pytest.mark.parametrize(
    ("kind", "dtype", "quantization", "stored"),
    [
        ("transformers", "float32", "nf4", False),
        ("transformers", "bfloat16", "fp4-double", True),
        pytest.param("vllm", "bfloat16", "fp4", False, marks=VLLM),
        pytest.param("vllm", "bfloat16", "nf4-double", True, marks=[VLLM, LONG]),
        pytest.param("vllm", "float32", "nf4", True, marks=[VLLM, LONG]),
        pytest.param("vllm-server", "bfloat16", "nf4-double", False, marks=[VLLM, LONG]),
    ],
)
def test_the_engine_has_the_learners_4_bit_base(kind, dtype, quantization, stored, tmp_path, monkeypatch):
    if kind == "vllm-server" and not find_spec("vllm_bnb_plugin"):
        pytest.skip("needs vllm-bnb-plugin")
    base = save_family("Qwen2", tmp_path / "base")
    unquantized = Adapted(base, tmp_path / "plain", 1, dtype=dtype)
    if stored:
        model, _ = load_base(str(base), torch.bfloat16, quantization=quantization)
        model.save_pretrained(base := save_family("Qwen2", tmp_path / "stored"))
    limit = 1e-4 if dtype == "float32" else 0.025
    with configured(kind, base, dtype, "" if stored else quantization) as config, started(config) as engine:
        for version in range(2):
            adapted = Adapted(base, tmp_path / f"v{version}", version, dtype=dtype, quantization=quantization)
            engine.load_weights(adapted.path, version)
            assert difference(engine, adapted) < limit
        assert difference(engine, unquantized) > 0.07
        engine.load_weights(new := untrained(adapted), 2)
        HeadStart().self_test(config, engine, new)
        if kind == "vllm":
            monkeypatch.setattr("gvm_stream.producers.engines.vllm.engine.LLMEngine.add_lora", lambda *_: True)
            with pytest.raises(ModelError, match="Does it apply the adapter"):
                HeadStart().self_test(config, engine, new)


def test_the_self_test_finds_an_engine_that_ignores_a_part_of_a_new_adapter(tmp_path, monkeypatch):
    base = save_family("Qwen2", tmp_path / "base")
    with configured("transformers", base) as config, started(config) as engine:
        engine.load_weights(new := untrained(Adapted(base, tmp_path / "v0", 0)), 0)
        layer = engine._model.model.layers[-1].self_attn.v_proj
        monkeypatch.setattr(layer, "forward", layer.base_layer.forward)
        with pytest.raises(ModelError, match="Does it apply the adapter"):
            HeadStart().self_test(config, engine, new)


def test_engines_and_self_tests_of_a_host_share_one_4_bit_copy_with_a_constant_path(tmp_path, monkeypatch):
    base = save_family("Qwen2", tmp_path / "base")
    adapter = Adapted(base, tmp_path / "v0", 0).path
    with configured("transformers", base, quantization="nf4-double") as config:
        with quantized_base(config) as first, monkeypatch.context() as patch:
            patch.setattr("bitsandbytes.functional.quantize_4bit", None)
            with closing(main._prepare(config, "test")[0]()) as engine:
                engine.load_weights(adapter, 0)
                HeadStart().self_test(config, engine, adapter)
        assert not os.path.exists(first)
        with quantized_base(config) as again:
            os.utime(base / "model.safetensors", (0, 0))
            with quantized_base(config) as changed:
                assert first == again != changed


def families():
    for name in FAMILIES | VISION_FAMILIES:
        yield pytest.param("transformers", name, marks=[] if name in ("Llama", "Qwen3-MoE", "LFM2") else LONG)
        yield pytest.param("vllm", name, marks=[VLLM, LONG])


@pytest.mark.parametrize(("kind", "family"), list(families()))
def test_every_accepted_family_computes_with_its_adapter(kind, family, tmp_path):
    base = save_family(family, tmp_path / "base")
    targets = ("all-linear", "lm_head", "embed_tokens") if family == "Llama" else ()
    dtype, limit = ("bfloat16", 0.04) if (kind, family) == ("vllm", "Qwen3.5") else ("float32", 1e-3)
    versions = [Adapted(base, tmp_path / f"v{seed}", seed, lora_targets=targets) for seed in range(2)]
    with configured(kind, base, dtype) as config:
        if problem := adapter_problem(config):
            pytest.skip(problem)
        with started(config) as engine:
            for version, adapted in enumerate(versions):
                engine.load_weights(adapted.path, version)
            assert difference(engine, versions[1]) < limit
            HeadStart().self_test(config, engine, versions[1].path)
