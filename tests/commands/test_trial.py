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


def test_a_trial_that_hangs_is_ended(monkeypatch):
    monkeypatch.setattr(trial, "TIMEOUT_S", 0.1)
    assert "has not ended after 0.1 s" in trial.trial(load_config(CONFIG)).found


def test_a_check_that_raises_is_a_failure_and_no_traceback(monkeypatch):
    monkeypatch.setattr(machine, "gpus", lambda devices: __import__("torch.gone"))
    checks = commands.checks(None)
    assert checks["gpus"]().found.startswith("ModuleNotFoundError: No module named 'torch.gone'; installed are")
    assert checks["trial"]().advice == "see the gpus"
