"""Settings that an engine cannot follow are refused before the start."""

import json

import msgspec
import pytest

from gvm_stream.config import Config, Sampling
from gvm_stream.config.rules import engine
from gvm_stream.errors import ConfigError
from tests.support.rules import check_engine

ADAPTER = {"producer.weights": "adapter", "learner.lora_rank": 8}
VLLM = ADAPTER | {"producer.engine": "vllm"}
NF4 = {"model.quantization": "nf4", "learner.lora_rank": 8, "producer.engine": "vllm", "model.dtype": "bfloat16"}


def config_of(folder, keys, family="llama"):
    (folder / "config.json").write_text(json.dumps({"model_type": family}))
    sections = {"model": {"path": str(folder)}, "data": {"train": "unused"}}
    for key, value in keys.items():
        sections.setdefault(key.split(".")[0], {})[key.split(".")[1]] = value
    return msgspec.convert(sections, Config)


@pytest.mark.parametrize(
    ("accepted", "change", "words"),
    [
        (ADAPTER, {"learner.lora_rank": 0}, "lora_rank = 0"),
        (ADAPTER, {"producer.engine": "mine.py:Engine"}, "whole weights"),
        (VLLM, {"learner.lora_rank": 513}, "limit of 512"),
        (VLLM, {"producer.device": "cuda"}, 'float32"; .* or producer.weights = "file" works'),
        (VLLM, {"producer.engine_options": {"quantization": "fp8"}}, "engine_options.quantization"),
        (NF4, {"producer.device": "cuda"}, 'vllm-bnb-plugin`; producer.engine = "transformers" works'),
        (NF4, {"producer.engine_options": {"tensor_parallel_size": 2}}, "cannot split"),
        (NF4, {"producer.engine": "vllm-server", "producer.servers": ["http://127.0.0.1:1"]}, "nf4-double"),
        ({"sampling.min_p": 0.1}, {"producer.engine": "mine.py:Engine"}, "which tokens"),
        ({"sampling.max_tokens": 8192}, {"sampling.top_k": 4096}, "max_message_mib = 256"),
    ],
)
def test_the_refusal_names_the_setting(accepted, change, words, tmp_path, monkeypatch):
    monkeypatch.setattr(engine, "find_spec", lambda _: None)
    check_engine(config_of(tmp_path, accepted))
    with pytest.raises(ConfigError, match=words):
        check_engine(config_of(tmp_path, accepted | change))


def test_only_the_transformers_engine_takes_adapters_of_any_family(tmp_path):
    assert "qwen3_moe" in engine.adapter_problem(config_of(tmp_path, VLLM, "qwen3_moe"))
    assert not engine.adapter_problem(config_of(tmp_path, ADAPTER, "qwen3_moe"))


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ({}, Sampling(1.0, 512, 0.9, 256)),
        ({"eval.top_p": 0.5}, Sampling(1.0, 512, 0.5)),
        ({"eval.temperature": 0}, Sampling(0.0, 512)),
    ],
)
def test_evaluations_truncate_as_training_does_unless_they_have_their_own_way(keys, expected, tmp_path):
    assert config_of(tmp_path, {"sampling.top_p": 0.9} | keys).eval_sampling == expected
