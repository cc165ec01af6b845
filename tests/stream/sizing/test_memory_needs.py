"""The learner's memory by calculation, against torch's tracker on fake tensors."""

from __future__ import annotations

import json

import pytest

from gvm_stream.config.file import load_config
from gvm_stream.stream.sizing import memory_needs
from gvm_stream.stream.sizing.memory_needs import (
    EncoderShape,
    Shape,
    engine_bytes,
    learner_memory,
    reduces_once,
    shape_of,
    trained_parameters,
)
from tests.support import ROOT, forks
from tests.support.effort import effort
from tests.support.families import save_family

QWEN_7B = Shape(parameters=7_615_616_512, layers=28, hidden=3584, intermediate=18_944, keys=1024, vocabulary=152_064)


def config(*overrides):
    return load_config(ROOT / "examples" / "qwen2.5-math-7b-16x80gb.toml", overrides)


@pytest.mark.stream
@pytest.mark.timeout(900)
def test_estimates_are_within_a_tenth_of_the_tracker_for_long_rows_lora_ranks_and_publishing():
    usual = [
        "0.5b, eager, float32, no checkpointing",
        "7b, 4 ranks, one reduction",
        "7b, LoRA, short passes",
        "7b, QLoRA",
    ]
    cases = json.loads(
        forks.output("-m", "benchmarks.resources.memory", "--json", "--layers=3", *effort(usual, []), timeout=800)
    )["cases"]
    assert len(cases) >= effort(4, 13)
    for name, phases in cases.items():
        for phase in ("training", "publishing"):
            assert phases[phase]["estimated"] == pytest.approx(phases[phase]["tracked"], rel=0.1), (name, phase)


@pytest.mark.parametrize(
    ("overrides", "ranks", "gib", "once"),
    [
        ([], 8, 80, True),
        ([], 4, 80, False),
        ([], 8, 48, False),
        ([], 8, 0, False),
        (["learner.lora_rank=16"], 2, 0, True),
        (["learner.reduce_gradients=step"], 4, 48, True),
        (["learner.reduce_gradients=pass"], 8, 141, False),
    ],
)
def test_gradients_are_reduced_once_a_step_where_there_is_room(overrides, ranks, gib, once, monkeypatch):
    monkeypatch.setattr(memory_needs, "shape_of", lambda path: QWEN_7B)
    assert reduces_once(config(*overrides), ranks, gib << 30) == once


def test_what_is_offloaded_leaves_the_device():
    plain, activations, state = (
        learner_memory(config(*overrides), QWEN_7B, 2)
        for overrides in ([], ["learner.offload_activations=true"], ["learner.offload_state=true"])
    )
    assert plain.activations - activations.activations == 28 * 16_384 * 3584 * 2
    assert plain.state - state.state == (16 + 2 + 4) * QWEN_7B.parameters / 2  # with the rounded copy and a reference


@pytest.mark.parametrize("lora_rank", [0, 16])
def test_images_add_the_activations_of_the_encoder_and_training_it_adds_its_state(lora_rank):
    shape = QWEN_7B._replace(encoder=EncoderShape(676_550_144, 32, 1280, 3420, 4, 715_904))
    keys = [f"learner.lora_rank={lora_rank}", "data.images=true", "learner.train_vision_encoder=true"]
    text, frozen, trained = (config(*keys[:count]) for count in (1, 2, 3))
    assert learner_memory(text, shape) == learner_memory(text, QWEN_7B)
    assert engine_bytes(text, QWEN_7B) == engine_bytes(text, shape) < engine_bytes(frozen, shape) - 2**30
    more = trained_parameters(trained, shape) - trained_parameters(frozen, shape)
    assert more == (lora_rank * 715_904 or 676_550_144)
    assert learner_memory(trained, shape).total > learner_memory(frozen, shape).total + 12 * more + 8 * 2**30


@pytest.mark.parametrize(("family", "layers"), [("Idefics3", 1), ("Qwen2.5-VL", 2), ("Qwen3-VL", 2)])
def test_the_shape_of_a_model_that_sees_has_its_encoder(family, layers, tmp_path):
    shape = shape_of(str(save_family(family, tmp_path)))
    assert shape.encoder[1:5] == (layers, 64, 64, 4)
    assert 0 < shape.encoder.parameters < shape.parameters


def test_the_shape_of_a_model_with_two_sizes_of_heads_has_the_larger(tmp_path):
    transformers = pytest.importorskip("transformers.models.gemma4")
    sizes = {"hidden_size": 16, "vocab_size": 32, "vocab_size_per_layer_input": 32, "num_hidden_layers": 2}
    transformers.Gemma4TextConfig(**sizes, head_dim=8, global_head_dim=24).save_pretrained(tmp_path)
    assert shape_of(str(tmp_path)).head_size == 24
