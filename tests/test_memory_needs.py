"""The learner's memory by calculation, against torch's tracker on fake tensors."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from gvm_stream import memory_needs
from gvm_stream.config.file import load_config
from gvm_stream.memory_needs import Shape, learner_memory, reduces_once
from tests.support import ROOT

QWEN_7B = Shape(parameters=7_615_616_512, layers=28, hidden=3584, intermediate=18_944, keys=1024, vocabulary=152_064)


def config(*overrides):
    return load_config(ROOT / "examples" / "qwen2.5-math-7b-16x80gb.toml", overrides)


@pytest.mark.stream
@pytest.mark.timeout(400)
def test_estimates_are_within_a_tenth_of_the_tracker_for_long_rows_lora_ranks_and_publishing():
    command = [sys.executable, "-m", "benchmarks.memory", "--json", "--layers=3"]
    cases = json.loads(subprocess.check_output(command, cwd=ROOT))["cases"]
    assert len(cases) >= 13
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
    assert plain.state - state.state == (16 + 4) * QWEN_7B.parameters / 2  # with the reference of the KL term
