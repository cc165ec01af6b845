"""LoRA with the models and the adapters that people bring."""

from __future__ import annotations

import json
import subprocess
import weakref

import peft
import pytest
import torch
from safetensors.torch import load_file, save_file
from transformers import AutoModelForCausalLM

from gvm_stream.commands import cli
from gvm_stream.config import LearnerSection
from gvm_stream.errors import ConfigError
from gvm_stream.learner.checkpoints.save_and_load import read_trainer_state
from gvm_stream.learner.distributed.ranks import Ranks
from gvm_stream.learner.distributed.sharding import weights_of
from gvm_stream.learner.lora import add_adapter
from gvm_stream.learner.model import load_and_shard, load_model
from gvm_stream.learner.publishing.publisher import canary_of
from gvm_stream.learner.trainer import Trainer
from gvm_stream.models import adapters
from gvm_stream.runner.preflight import preflight
from gvm_stream.stream.weights.canary import canary_logprobs, canary_tokens
from tests.support.families import TOKENIZER, VOCABULARY, save_family
from tests.support.matrix.rows import Row
from tests.support.matrix.short_run import short_config, train, train_resume_reload
from tests.support.plain import plain_settings
from tests.support.stream_processes import ROOT

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is disabled", "ignore::UserWarning:peft")
WEIGHTS = "adapter_model.safetensors"


@pytest.mark.parametrize(
    ("family", "targets", "changed"),
    [
        ("Llama", ["lm_head"], {"lm_head"}),
        ("Phi-2", ["embed_tokens", "lm_head", "fc1"], {"embed_tokens", "lm_head", "fc1"}),
        ("Qwen3-MoE", ["gate", "down_proj"], {"gate", "down_proj"}),
        ("Qwen3-MoE", [], {"q_proj", "k_proj", "v_proj", "o_proj", "gate_proj", "up_proj", "down_proj"}),
        ("gpt-oss", ["router", "experts"], {"router", "gate_up_proj", "down_proj"}),
        ("Gemma-3", ["q_proj"], {"q_proj"}),
    ],
)
def test_what_is_named_is_trained_and_nothing_else(tmp_path, family, targets, changed):
    row = Row(family, weights="lora")
    train_resume_reload(row, tmp_path, short_config(row, tmp_path, f"learner.lora_targets={targets}"))
    start, last = load_file(tmp_path / "model" / "model.safetensors"), load_file(max(tmp_path.glob("run/weights/v*")))
    moved = [name for name in start if not torch.equal(start[name].float(), last[name])]
    assert {name.removesuffix(".weight").rpartition(".")[2] for name in moved} == changed


@pytest.mark.parametrize(
    ("family", "target", "reason"),
    [
        ("Llama", "v_prj", "no layer 'v_prj' .* expected some of embed_tokens, q_proj"),
        ("Qwen3.5", "conv1d", "no layer 'conv1d'"),
        ("Gemma-3", "fc1", "no layer 'fc1'"),
        ("Qwen2", "lm_head", "embedding and lm_head are one tensor"),
    ],
)
def test_a_target_that_would_not_be_trained_is_refused(tmp_path, family, target, reason):
    with pytest.raises(ConfigError, match=reason):
        preflight(short_config(Row(family, weights="lora"), tmp_path, f"learner.lora_targets={['q_proj', target]}"))


def test_peft_loads_the_adapter_of_a_deep_model_with_shared_experts(tmp_path):
    row = Row("Qwen3-Next", weights="lora")
    config = short_config(row, tmp_path)
    save_family(
        row.family, tmp_path / "model", num_hidden_layers=4, layer_types=["linear_attention", "full_attention"] * 2
    )
    train_resume_reload(row, tmp_path, config)


def test_small_steps_move_an_adapter_beside_bfloat16_also_after_a_resume(tmp_path):
    config = short_config(Row(dtype="bfloat16", weights="lora"), tmp_path, "learner.lr=1e-5")
    train(config, dies_at=2)
    train(config, next_step=2, settled=2)
    before, after = (load_file(path) for path in sorted(tmp_path.glob(f"run/checkpoints/step-*/{WEIGHTS}")))
    assert {tensor.dtype for tensor in after.values()} == {torch.float32}
    assert all((before[name] != after[name]).float().mean() > 0.9 for name in after)


def test_publishing_holds_one_merged_tensor_at_a_time(tmp_path, monkeypatch):
    sums, alive, merge = [], [], adapters._merged

    def watched(*arguments):
        alive.append(sum(one() is not None for one in sums))
        sums.append(weakref.ref(found := merge(*arguments)))
        return found

    monkeypatch.setattr(adapters, "_merged", watched)
    train(short_config(Row(weights="lora"), tmp_path), dies_at=0)
    assert len(alive) >= 14
    assert max(alive) <= 1


def test_the_canary_is_that_of_the_rounded_sums_which_engines_get(tmp_path):
    model = load_model(str(save_family("Qwen3-MoE", tmp_path)), "bfloat16", "cpu")
    add_adapter(model, plain_settings(LearnerSection, lora_rank=2), None)
    for name, parameter in model.named_parameters():
        if "lora_B" in name:
            torch.nn.init.normal_(parameter, std=1e-3)
    assert canary_of(model, None) == canary_of(model, weights_of(model, "bfloat16"))


def tuned(folder, **settings):
    """Save an adapter as supervised training leaves it, without a tokenizer, and return its log-probs."""
    base = AutoModelForCausalLM.from_pretrained(folder / "model", dtype="float32")
    model = peft.get_peft_model(base, peft.LoraConfig(**{"r": 4, "target_modules": "all-linear", **settings}))
    for name, parameter in model.named_parameters():
        if "lora_B" in name:
            torch.nn.init.normal_(parameter, std=0.05)
    model.save_pretrained(folder / "tuned")
    return canary_logprobs(model.eval(), canary_tokens(VOCABULARY))


@pytest.mark.parametrize(
    ("family", "weights", "settings"),
    [
        ("Llama", "lora", {"lora_dropout": 0.3, "use_rslora": True}),
        ("Llama", "full", {"use_dora": True, "modules_to_save": ["lm_head"]}),
        ("Llama", "lora", {"init_lora_weights": "pissa"}),
        ("Qwen3-MoE", "lora", {}),
        ("Qwen3.5", "lora", {}),
        ("Gemma-3", "lora", {"target_modules": r".*language_model.*[qv]_proj"}),
    ],
)
def test_a_run_starts_from_an_adapter(tmp_path, family, weights, settings):
    row = Row(family, weights=weights)
    config = short_config(row, tmp_path, f"model.path={tmp_path / 'tuned'}", "learner.kl_coefficient=0.1")
    expected = tuned(tmp_path, **settings)
    first = train(config, dies_at=1)
    found = torch.frombuffer(bytearray(first.published[0].weights.canary.logprobs), dtype=torch.float32)
    torch.testing.assert_close(found, expected, atol=1e-4, rtol=0)
    assert first.done[0].stats.kl == pytest.approx(0, abs=1e-9)  # from the adapter, not from its base model
    train_resume_reload(row, tmp_path, config)


@pytest.mark.parametrize(
    ("settings", "override", "reason"),
    [
        ({}, "learner.lora_rank=8", "with rank 4, and learner.lora_rank = 8"),
        ({}, "learner.lora_alpha=5", "lora_alpha = 8, which it keeps"),
        ({}, "learner.lora_targets=['q_proj']", "on other layers"),
        ({"use_dora": True}, "run.seed=0", "use_dora = True, and only plain LoRA"),
        ({"target_modules": ["lm_head"]}, "learner.lora_rank=0", "are one tensor"),
    ],
)
def test_settings_that_an_adapter_cannot_follow_are_refused(tmp_path, settings, override, reason):
    config = short_config(Row("Qwen2", weights="lora"), tmp_path, f"model.path={tmp_path / 'tuned'}", override)
    tuned(tmp_path, **settings)
    with pytest.raises(ConfigError, match=reason):
        preflight(config)


def test_an_adapter_without_a_tensor_or_without_its_base_model_is_refused(tmp_path):
    config = short_config(Row(weights="lora"), tmp_path, f"model.path={tmp_path / 'tuned'}")
    tuned(tmp_path)
    file = tmp_path / "tuned" / WEIGHTS
    save_file({name: tensor.clone() for name, tensor in list(load_file(file).items())[1:]}, file)
    with pytest.raises(ConfigError, match="1 tensors are missing or have no place"):
        preflight(config)
    (tmp_path / "model").rename(tmp_path / "moved")
    with pytest.raises(ConfigError, match=r"base_model_name_or_path = .* leads to no whole model"):
        preflight(config)


def test_a_bfloat16_adapter_of_71eaae2_continues_in_float32_with_its_moments(tmp_path, capsys, monkeypatch):
    """It was saved on another machine, so its base model is not where it says."""
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    config = short_config(Row(dtype="bfloat16"), tmp_path, f"model.path={TOKENIZER}", "learner.lora_rank=2")
    (tmp_path / "run").mkdir()
    subprocess.run(["tar", "-xJf", ROOT / "tests/stored/lora-71eaae2.tar.xz", "-C", tmp_path / "run"], check=True)
    old = tmp_path / "run" / "checkpoints" / "step-000002"
    state = Trainer(config, load_and_shard(str(old), config, Ranks())).state_dict()
    read_trainer_state(old, state, Ranks())
    moments = [
        (one["exp_avg"].dtype, bool(one["exp_avg"].any()), int(one["step"])) for one in state["optimizer"].values()
    ]
    assert moments == [(torch.float32, True, 2)] * 8
    train(config, next_step=2, settled=2)
    before, after = load_file(old / WEIGHTS), load_file(old.with_name("step-000004") / WEIGHTS)
    assert all(0 < (after[name] - tensor).abs().max() < 3e-3 for name, tensor in before.items())
    example = str(ROOT / "examples" / "arithmetic.toml")
    assert cli.main(["eval", "--config", example, "--checkpoint", str(old), "--eval.prompts=4", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["samples"] == 16
    other = f"--model.path={TOKENIZER.with_name('teacher')}"
    assert cli.main(["eval", "--config", example, "--checkpoint", str(old), other]) == 1
