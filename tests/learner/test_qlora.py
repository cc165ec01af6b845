"""A 4-bit base model computes, trains and exports like its dequantised copy."""

from __future__ import annotations

import json
from contextlib import closing

import pytest
import torch
from peft import PeftModel
from safetensors.torch import load_file
from transformers import AutoModelForCausalLM, BitsAndBytesConfig

from gvm_stream.commands.eval_weights import as_whole_model
from gvm_stream.config import EvalSection
from gvm_stream.config.file import parse_config
from gvm_stream.errors import ConfigError
from gvm_stream.learner.checkpoints.best_model import BestModel
from gvm_stream.learner.checkpoints.model_card import trained_files
from gvm_stream.learner.checkpoints.save_and_load import Saver
from gvm_stream.learner.distributed.ranks import Ranks
from gvm_stream.learner.lora import adapter_file, adapter_weights
from gvm_stream.learner.model import load_and_shard
from gvm_stream.models.loading import load_base, load_skeleton
from gvm_stream.models.quantization import bytes_per_weight
from gvm_stream.models.quantized_layers import dequantize, quantizable_layers, quantized_layers
from gvm_stream.runner.export import export
from gvm_stream.stream.protocol.messages import Evaluated
from tests.support.families import FAMILIES, VISION_FAMILIES, save_family
from tests.support.plain import plain_settings
from tests.support.rules import check_models
from tests.support.tiny_models import save_tiny_model
from tests.support.trees import assert_same, weight_change

TOKENS = torch.arange(5, 25)[None]


def config_of(folder, rank=4, **model):
    raw = {"model": {"path": str(folder), "dtype": "float32", **model}, "learner": {"lora_rank": rank}}
    return parse_config(raw | {"data": {"train": "-", "max_prompt_tokens": 9}, "sampling": {"max_tokens": 9}}, "test")


def saved_in_4_bits(family, folder):
    original = save_family(family, folder.with_name("original"))
    model, _ = load_base(str(original), torch.float32, quantization="nf4-double")
    model.save_pretrained(save_family(family, folder))
    return folder


@torch.no_grad()
def logits(model):
    return model(input_ids=TOKENS).logits.float()


@pytest.mark.parametrize(
    "family",
    [pytest.param(name, marks=() if name == "Qwen2" else pytest.mark.long) for name in FAMILIES | VISION_FAMILIES],
)
def test_training_with_a_kl_penalty_is_that_of_the_dequantised_model(family, tmp_path):
    packed, plain = saved_in_4_bits(family, tmp_path / "packed"), save_family(family, tmp_path / "plain")
    model, _ = load_base(str(packed), torch.float32)
    assert len(quantized_layers(model)) == len(quantizable_layers(load_skeleton(str(plain))))
    model.dequantize().save_pretrained(plain, save_original_format=False)
    options = {"trees": True, "lora_rank": 4, "kl_coefficient": 0.3, "gradient_checkpointing": True}
    found, expected = (weight_change(folder, **options) for folder in (packed, plain))
    assert_same(found.weights, expected.weights)
    torch.testing.assert_close(found.figures, expected.figures, rtol=3e-3, atol=3e-4)


@pytest.mark.parametrize("quantization", ["fp4", "nf4-double"])
def test_weights_have_the_stated_size_and_dequantise_also_if_transposed(quantization, tmp_path):
    model, _ = load_base(str(save_tiny_model(tmp_path, "gpt2")), torch.float32, quantization=quantization)
    weight, before = next(iter(quantized_layers(model).values())).weight, logits(model)
    size = (weight.nbytes + weight.quant_state.absmax.nbytes) / weight.quant_state.shape.numel()
    assert size == pytest.approx(bytes_per_weight(quantization), abs=1e-3)
    dequantize(model)
    assert_same(logits(load_base(str(tmp_path), torch.float32, model.state_dict())[0]), before)


@pytest.mark.filterwarnings("ignore:torch.distributed is disabled")
@pytest.mark.parametrize(
    ("stored", "dtype"), [(False, "float32"), (True, "float32"), (False, "bfloat16"), (False, "float16")]
)
def test_checkpoint_best_model_and_exports_compute_what_was_trained(stored, dtype, tmp_path, caplog):
    base, run = (saved_in_4_bits if stored else save_family)("Qwen2", tmp_path / "base"), tmp_path / "run"
    config = config_of(base, dtype=dtype, quantization="" if stored else "nf4")
    model, tolerance = load_and_shard(str(base), config, Ranks()), 1e-5 if dtype == "float32" else 0.04
    for parameter in model.parameters():
        if parameter.requires_grad:
            parameter.data.normal_(std=0.03)
    options = {"complete": (), "announce": id, "description": lambda: trained_files(config, run)}
    with closing(Saver(run / "checkpoints", model, str(base), 2, Ranks(), **options)) as saver:
        checkpoint = saver.save(2, 2, {"steps": 2}, copy=False)
    (run / "weights").mkdir()
    (published := run / "weights" / "v1.safetensors").write_bytes(adapter_file(model, adapter_weights(model)))
    best = BestModel(run, plain_settings(EvalSection, every_steps=1), 2, id, saver.write_adapter)
    best.published(1, published)
    best.evaluated(Evaluated(newest=1, best=1))
    assert torch.equal(logits(load_and_shard(str(checkpoint), config, Ranks())), logits(model))

    export(config, run, tmp_path / "adapter", adapter=True, best=True)
    used = json.loads((tmp_path / "adapter" / "gvm_stream.json").read_text())["base_quantization_config"]
    given = {} if stored else {"quantization_config": BitsAndBytesConfig(**used)}
    loaded = AutoModelForCausalLM.from_pretrained(base, dtype=dtype, **given)
    assert_same(logits(PeftModel.from_pretrained(loaded, tmp_path / "adapter").train()), logits(model), 1e-5)

    for kind, allowed in (("float32", tolerance), ("bfloat16", 0.04)):
        export(config, run, merged := tmp_path / kind, dtype=kind)
        assert {one.dtype for one in load_file(merged / "model.safetensors").values()} == {getattr(torch, kind)}
        assert_same(logits(AutoModelForCausalLM.from_pretrained(merged)), logits(model), allowed)
    with as_whole_model(config, merged) as evaluated:
        assert not evaluated.model.quantized
    with as_whole_model(config_of(merged, rank=0), checkpoint) as evaluated:
        assert_same(logits(AutoModelForCausalLM.from_pretrained(evaluated.model.path)), logits(model), tolerance)
    check_models(config_of(tmp_path / "adapter"))
    assert ('trained with model.quantization = "nf4"' in caplog.text) != stored


@pytest.mark.parametrize(
    ("stored", "keys", "message"),
    [
        ({"quant_method": "gptq"}, {}, 'quantised with gptq; expected .* model.quantization = "nf4"'),
        ({"quant_method": "bitsandbytes", "load_in_8bit": True}, {}, "quantised with 8 bits"),
        ({"load_in_4bit": True}, {"quantization": "nf4"}, 'is stored in "fp4"'),
        ({"load_in_4bit": True}, {"rank": 0}, "learner.lora_rank = 0"),
        (None, {"quantization": "nf4", "rank": 0}, "learner.lora_rank = 0"),
        (None, {"quantization": "int8"}, "model.quantization.*int8.*nf4"),
    ],
)
def test_what_cannot_be_trained_is_refused_before_the_start(stored, keys, message, tmp_path):
    (tmp_path / "config.json").write_text(json.dumps({"quantization_config": stored}))
    with pytest.raises(ConfigError, match=message):
        check_models(config_of(tmp_path, **keys))
