"""Benchmarks run, on a fraction of their work; what they measure is not judged here."""

from __future__ import annotations

import json

import pytest
import torch

from benchmarks.gpu import learner, operations
from benchmarks.speed import resume


@pytest.fixture(autouse=True)
def _one_thread() -> None:
    torch.set_num_threads(1)


def test_the_gpu_benchmark_runs_on_a_cpu(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    options = "--device cpu --size tiny --rollouts 4 --prompt-tokens 3 --response-tokens 5 --steps 1"
    monkeypatch.setattr("sys.argv", ["benchmark", "--json", *options.split()])
    learner.main()
    result = json.loads(capsys.readouterr().out)
    for variant in ("plain", "checkpointed"):
        assert min(result[variant][key] for key in ("tokens_per_second", "tflops", "energy_overhead")) > 0
        assert result[variant]["mfu"] is None


def test_the_benchmark_of_a_resume_runs(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setattr("sys.argv", ["benchmark", "--json", "--prompts=200", "--batch=16", "--batches=3"])
    resume.main()
    (run,) = json.loads(capsys.readouterr().out)["runs"]
    assert (run["prompts"], run["snapshots"] > 0) == (200, True)


def test_a_batch_on_a_gpu_has_few_operations_outside_its_passes() -> None:
    counts = operations.count()
    assert counts["rounding"] == operations.STEPS
    assert sum(counts.values()) - counts["one pass of the layers"] <= operations.GOAL


def test_floating_point_operations_by_hand() -> None:
    """Two layers of 4 x 64 x 64 for attention and 3 x 64 x 128 for the MLP, two norms each and one at the end."""
    (row,) = learner.make_rows(1, 10, 1, 512)
    model = learner.make_model("tiny", "cpu")
    length, response = row.length, row.logprobs.size
    body = 2 * (4 * 64 * 64 + 3 * 64 * 128 + 2 * 64) + 64
    assert learner.flops(model, [row]) == 6 * (body * length + 512 * 64 * response + 64 * 2 * length**2)
