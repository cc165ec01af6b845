"""The doctor really generates, scores and runs a backward pass."""

import os
from importlib.metadata import version

import pytest

from gvm_stream.commands.doctor import commands, machine, trial
from gvm_stream.config.file import load_config
from tests.support.breaking import broken
from tests.support.families import save_family
from tests.support.forks import quick_start
from tests.support.stream_processes import CONFIG


@pytest.mark.parametrize(
    ("process", "how", "words"),
    [
        ("producer", "attribute", "generating and scoring failed: AttributeError: 'LlamaForCausalLM' object has no"),
        ("learner", "backward", "the backward pass failed: AttributeError: module 'torch' has no attribute"),
        ("learner", "instruction", "the backward pass failed: killed by signal 4"),
        (
            "producer",
            "instruction",
            "killed by signal 4 (Illegal instruction), as happens with a package that is built",
        ),
    ],
)
@quick_start()
def test_a_broken_installation_fails_with_cause_and_releases(process, how, words):
    os.environ.update(broken(process, how))
    finding = trial.trial(load_config(CONFIG))
    assert finding.result == "fail"
    assert words in finding.found
    assert f"transformers {version('transformers')}" in finding.found


@pytest.mark.parametrize("engine", ["transformers", pytest.param("vllm", marks=pytest.mark.vllm)])
def test_a_large_model_is_tried_as_a_small_one_with_the_settings_of_the_run(engine, tmp_path, monkeypatch):
    monkeypatch.setattr(trial, "MAX_PARAMETERS", 1000)
    model = save_family("Qwen3-MoE", tmp_path, num_hidden_layers=6)
    keys = ["model.dtype=bfloat16", "learner.lora_rank=4", "learner.gradient_checkpointing=true"]
    with quick_start(vllm=engine == "vllm"):
        finding = trial.trial(load_config(CONFIG, [f"model.path={model}", f"producer.engine={engine}", *keys]))
    assert finding.result == "ok", finding
    assert finding.found.startswith(f"{engine} generated")
    assert "a small random model of this architecture" in finding.found


@pytest.mark.parametrize("engine", ["transformers", pytest.param("vllm", marks=pytest.mark.vllm)])
def test_a_run_in_float16_passes(engine):
    with quick_start(vllm=engine == "vllm"):
        finding = trial.trial(load_config(CONFIG, ["model.dtype=float16", f"producer.engine={engine}"]))
    assert finding.result == "ok", finding


@pytest.mark.vllm
def test_a_run_whose_responses_exceed_the_cache_of_the_trial_passes(tmp_path):
    """The cache of this model takes 64 KiB for a token, so the trial's holds 4,096."""
    heads = {"num_attention_heads": 32, "num_key_value_heads": 32, "head_dim": 128}
    model = save_family("Llama", tmp_path, num_hidden_layers=2, max_position_embeddings=16384, **heads)
    keys = [
        f"model.path={model}",
        "model.dtype=float32",
        "sampling.max_tokens=4608",
        "eval.max_tokens=8192",
        "verifier.overlong.mode=penalty",
        "verifier.overlong.buffer_tokens=1024",
        "producer.engine=vllm",
        "producer.engine_options.max_num_batched_tokens=2048",
        "producer.engine_options.max_num_scheduled_tokens=2048",
        "producer.engine_options.long_prefill_token_threshold=1024",
    ]
    with quick_start(vllm=True):
        finding = trial.trial(load_config(CONFIG, keys))
    assert finding.result == "ok", finding
    assert "with the model;" in finding.found


def test_a_trial_that_hangs_is_ended(monkeypatch):
    monkeypatch.setattr(trial, "TIMEOUT_S", 0.1)
    assert "has not ended after 0.1 s" in trial.trial(load_config(CONFIG)).found


def test_a_check_that_raises_is_a_failure_and_no_traceback(monkeypatch):
    monkeypatch.setattr(machine, "gpus", lambda devices: __import__("torch.gone"))
    checks = commands.checks(None)
    assert checks["gpus"]().found.startswith("ModuleNotFoundError: No module named 'torch.gone'; installed are")
    assert checks["trial"]().advice == "see the gpus"
