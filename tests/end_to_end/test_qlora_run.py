"""A run on a 4-bit model with truncated sampling is killed, resumed, evaluated and exported."""

import json

import pytest

from tests.support.effort import effort
from tests.support.gate import Gate
from tests.support.stream_processes import (
    CONFIG,
    TIMEOUT_S,
    kill_all,
    overrides,
    report,
    started,
)

pytestmark = [pytest.mark.stream, pytest.mark.timeout(3 * TIMEOUT_S)]

SETTINGS = {
    "model__quantization": "nf4-double",
    "sampling__top_p": "0.95",
    "allocation__rollouts_per_prompt": "8",
    "sampling__temperature": "1.3",
    "allocation__max_lag": "0",
    "learner__lora_rank": "4",
    "learner__lr": "1e-3",
    "learner__mini_batches": "1",
    "learner__kl_coefficient": "0.01",
    "learner__checkpoint_every": "1",
    "eval__prompts": effort("16", "32"),
    "eval__temperature": "0",
}


@pytest.mark.parametrize(
    ("dtype", "ranks"),
    [("float32", 1), *(pytest.param(low, 2, marks=pytest.mark.long) for low in ("bfloat16", "float16"))],
)
def test_engine_learner_and_export_compute_the_same(dtype, ranks, tmp_path):
    def gvm(*arguments):
        with started([*map(str, arguments)], output := tmp_path / "out.txt") as process:
            assert process.wait(TIMEOUT_S) == 0
        return output.read_text()

    run, given = tmp_path / "run", overrides(tmp_path, model__dtype=dtype, learner__ranks=str(ranks), **SETTINGS)
    with Gate(tmp_path) as gate, started(["run", str(CONFIG), *given, "--run.steps=4"], tmp_path / "first") as first:
        gate.hold(1)
        kill_all(first.pid)
    gvm("run", "--resume", run, "--plain")
    finished = report(tmp_path)
    assert (finished["outcome"], finished["steps"]) == ("finished", 4)
    batches = [step["stats"] for step in finished["history"]["steps"]]
    assert max(batch["mismatch"] for batch in batches) < (1e-4 if dtype == "float32" else 0.03)
    assert batches[0]["kl"] == 0 < max(batch["kl"] for batch in batches)

    gvm("export", run, tmp_path / "merged")
    gvm("export", run, tmp_path / "adapter", "--adapter", "--best")
    for model in ("merged", "adapter"):
        found = json.loads(gvm("eval", run, "--checkpoint", tmp_path / model, "--json").splitlines()[-1])
        assert found["accuracy"] == pytest.approx(finished["heldout_after"], abs=0 if dtype == "float32" else 0.15)
