"""An adapter is trained as whole weights are, and engines, checkpoints and the KL term get the right ones."""

from __future__ import annotations

import sys
from pathlib import Path

import numpy as np
import pytest
import torch
from peft import PeftModel
from safetensors.torch import load_file
from transformers import AutoModelForCausalLM

from gvm_stream.config import LearnerSection
from gvm_stream.errors import ConfigError
from gvm_stream.learner.lora import add_adapter
from gvm_stream.models.adapters import iter_weights, plain_name
from gvm_stream.stream.weights.canary import canary_logprobs
from tests.support import ROOT
from tests.support.learner_deaths import DIES_AT, EVERY, STEPS, batches, died, learner
from tests.support.plain import plain_settings
from tests.support.scripted_feed import ScriptedFeed
from tests.support.tiny_models import tiny_model

__all__ = ["batches"]  # a fixture
pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is disabled, unavailable or uninitialized")
MODEL = ROOT / "examples" / "arithmetic" / "model"
LORA = {"lora_rank": 4, "lora_alpha": 8.0, "kl_coefficient": 0.01}


def adapter(folder: Path) -> dict[str, torch.Tensor]:
    return load_file(folder / "checkpoints" / f"step-{STEPS:06d}" / "adapter_model.safetensors")


def test_an_adapter_survives_a_death_and_is_what_engines_and_peft_compute_with(tmp_path: Path, batches) -> None:
    whole, feed = tmp_path / "whole", ScriptedFeed(batches, final=False)
    torch.manual_seed(0)  # as the process does: a new adapter is random
    learner(whole, feed, **LORA).run()
    again = tmp_path / "again"
    torch.manual_seed(0)
    died(again, batches, **LORA)
    learner(again, ScriptedFeed(batches, next_step=EVERY, settled=DIES_AT), **LORA).run()
    trained = adapter(whole)
    assert trained.keys() == adapter(again).keys()
    assert all(torch.equal(tensor, trained[name]) for name, tensor in adapter(again).items())
    assert feed.done[0].stats.kl == 0  # the adapter begins with nothing
    assert feed.done[-1].stats.kl > 0

    first, last = (load_file(published.weights.path) for published in (feed.published[-4], feed.published[-1]))
    start = load_file(MODEL / "model.safetensors")
    changed = {name for name in last if not torch.equal(last[name], first[name])}
    assert changed == {name for name in start if "_proj" in name}
    canary = feed.published[-1].weights.canary
    tokens = torch.from_numpy(np.frombuffer(canary.tokens, "<i4").astype(np.int64))
    expected = torch.frombuffer(bytearray(canary.logprobs), dtype=torch.float32)
    loaded = PeftModel.from_pretrained(
        AutoModelForCausalLM.from_pretrained(MODEL), whole / "checkpoints" / f"step-{STEPS:06d}"
    )
    torch.testing.assert_close(canary_logprobs(loaded, tokens), expected, atol=1e-5, rtol=0)
    loaded = AutoModelForCausalLM.from_pretrained(whole / "checkpoints" / f"step-{STEPS:06d}")
    torch.testing.assert_close(canary_logprobs(loaded, tokens), expected, atol=1e-5, rtol=0)


def test_weights_with_an_adapter_have_the_names_and_shapes_of_those_without() -> None:
    model = tiny_model("qwen2", seed=0)
    before = {name: tensor.clone() for name, tensor in model.state_dict().items()}
    add_adapter(model, plain_settings(LearnerSection, lora_rank=2, lora_targets=("q_proj", "down_proj")), None)
    assert {name for name, p in model.named_parameters() if p.requires_grad} == {
        f"model.layers.{layer}.{name}.lora_{part}.default.weight"
        for layer in range(3)
        for name in ("self_attn.q_proj", "mlp.down_proj")
        for part in "AB"
    }
    merged = {plain_name(name): tensor for name, tensor in model.state_dict().items() if ".lora_" not in name}
    merged |= dict(iter_weights(model))
    assert merged.keys() == before.keys()
    assert all(torch.equal(merged[name], tensor) for name, tensor in before.items())


def test_what_is_missing_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ConfigError, match=r"learner.lora_targets = \['no_such_layer'\]"):
        add_adapter(
            tiny_model("qwen2", seed=0),
            plain_settings(LearnerSection, lora_rank=2, lora_targets=("no_such_layer",)),
            None,
        )
    monkeypatch.setitem(sys.modules, "peft", None)
    monkeypatch.setattr("gvm_stream.learner.lora.find_spec", lambda name: None)
    with pytest.raises(ConfigError, match=r"pip install -e ..\[lora\]"):
        add_adapter(tiny_model("qwen2", seed=0), plain_settings(LearnerSection, lora_rank=2), None)
