"""Every entry point has the method of `train`, and says so if a given key needs another."""

import warnings

import pytest

from gvm_stream.allocator import Settings, Tokens
from gvm_stream.config import engine
from gvm_stream.config.dotted_keys import values_of
from gvm_stream.config.file import load_config, resolve_config, written
from gvm_stream.config.recommended import departure
from gvm_stream.config.resolve import METHOD
from gvm_stream.runner.setup.decisions import decide
from tests.support import ROOT

EXAMPLE = ROOT / "examples" / "arithmetic"
OF_DATA = "sampling.max_tokens", "allocation.prompts_per_step"
"""Keys of the method that `train` takes from the data and the machine."""


@pytest.fixture
def file(tmp_path):
    (tmp_path / "run.toml").write_text(f'model.path = "{EXAMPLE}/model"\ndata.train = "{EXAMPLE}/train.jsonl"')
    return tmp_path / "run.toml"


def method(config):
    return {key: value for key, value in values_of(config).items() if key.startswith(METHOD) and key not in OF_DATA}


@pytest.mark.parametrize(
    "keys",
    [{}, {"learner.lr": 1e-5}, {"learner.advantage": "grpo"}, {"allocation.rollouts_per_prompt": 1}, {"run.epochs": 2}],
)
def test_a_file_with_only_model_and_data_has_the_method_of_train(file, keys):
    chosen = decide(f"{EXAMPLE}/model", f"{EXAMPLE}/train.jsonl", keys).config()
    config = load_config(file, keys)
    assert method(config) == method(chosen)
    assert (config.producer.engine, config.by_host) == (chosen.producer.engine, chosen.by_host)


def test_the_default_is_the_adaptive_rule_at_a_measured_rate(file):
    config = load_config(file)
    assert (config.allocation.policy, config.learner.loss, config.learner.lr) == ("adaptive", "ppo_clip", "auto")
    assert (Settings().policy, departure(values_of(config))) == ("adaptive", "")


def test_a_key_against_the_rule_changes_only_the_allocation_and_is_named(file):
    usual, values = values_of(load_config(file)), values_of(load_config(file, {"learner.advantage": "grpo"}))
    assert {key for key in values if values[key] != usual[key] and "allocation" not in key} == {"learner.advantage"}
    assert departure(values) == (
        'allocation.policy = "elimination", allocation.rollouts_per_prompt = 4.0 in place of the adaptive rule, '
        'which does not work with learner.advantage = "grpo"'
    )


@pytest.mark.parametrize("given", [{"keep": 2}, {"budget": Tokens(rollouts=8, tokens=99)}, {"options": {"focus": 1}}])
def test_settings_against_the_rule_get_the_policy_of_a_run_with_a_warning(given):
    with pytest.warns(UserWarning, match="the adaptive rule does not work with"):
        assert Settings(**given).policy == "elimination"
    with warnings.catch_warnings(action="error"), pytest.raises(ValueError, match="adaptive"):
        Settings(policy="adaptive", **given)


@pytest.mark.parametrize(
    ("keys", "installed", "expected"),
    [
        ({}, True, "vllm"),
        ({}, False, "transformers"),
        ({"model.path": f"{EXAMPLE}/model"}, True, "transformers"),
        ({"sampling.max_tokens": 64, "producer.device": "cpu"}, True, "transformers"),
        ({"sampling.temperature": 0.001}, True, "transformers"),
        ({"producer.engine": "transformers"}, True, "transformers"),
    ],
)
def test_a_host_takes_vllm_where_it_is_faster_and_works(file, monkeypatch, keys, installed, expected):
    monkeypatch.setattr(engine, "vllm_release", lambda: "0.32.0" if installed else None)
    assert load_config(file, {"model.path": "large", **keys}).producer.engine == expected


def test_a_producer_chooses_its_own_engine_for_a_run_that_began_on_another_host(file, monkeypatch):
    monkeypatch.setattr(engine, "vllm_release", lambda: None)
    resolved = resolve_config(file, {"model.path": "large"})
    file.with_name("config.json").write_bytes(written(resolved.config, for_all_hosts=True))
    resolved.record(file.parent)
    monkeypatch.setattr(engine, "vllm_release", lambda: "0.32.0")
    assert (resolved.config.producer.engine, load_config(file.parent).producer.engine) == ("transformers", "vllm")
