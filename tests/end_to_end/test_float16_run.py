"""The whole life of a run in float16."""

import json
import re
import shutil

import pytest
import torch
from safetensors.torch import load_file, save_file

from gvm_stream.learner.precision.loss_scale import HIGHEST
from gvm_stream.models.stochastic_rounding import rounded
from tests.support import ROOT
from tests.support.gate import Gate
from tests.support.stream_processes import CONFIG, TIMEOUT_S, assert_account_sums, kill_all, report, started, steady

pytestmark = [pytest.mark.stream, pytest.mark.timeout(3 * TIMEOUT_S)]

MODEL = CONFIG.parent / "arithmetic" / "model"
STEEP = json.dumps([f"{ROOT}/tests/support/steep_loss.py:SteepLoss"])
VLLM = {"producer__engine": "vllm", "producer__engine_options__kv_cache_memory_bytes": str(1 << 26)}


def gvm(folder, *arguments, status=0, **options):
    output = folder / "out.txt"
    with started([str(argument) for argument in arguments], output, **options) as process:
        assert process.wait(TIMEOUT_S) == status, output.read_text()
    return output.read_text()


def lowered_scales(run):
    said = (run / "logs" / "learner.log").read_text()
    return [float(scale) for scale in re.findall(r"computed again with the loss scale ([\d.e-]+)", said)]


def assert_all_trained(folder, steps):
    content = report(folder)
    assert (content["outcome"], content["steps"]) == ("finished", steps)
    assert_account_sums(content)
    said = "".join(log.read_text() for log in (folder / "run" / "logs").glob("*.log"))
    assert re.findall("skipped|quarantined|turned off|diverge", said) == []


@pytest.mark.essential
def test_a_run_overflows_is_killed_and_resumed_at_its_scale_and_is_exported(tmp_path):
    run, keys = tmp_path / "run", {"run__methods": STEEP, "learner__checkpoint_every": "1"}
    given = steady(tmp_path, model__dtype="float16", run__steps="8", **keys)
    with Gate(tmp_path) as gate, started(["run", str(CONFIG), *given], tmp_path / "killed.txt") as supervisor:
        gate.hold(4)
        kill_all(supervisor.pid)
    assert lowered_scales(run)[0] < HIGHEST

    gvm(tmp_path, "run", "--resume", run)
    assert_all_trained(tmp_path, 8)
    assert lowered_scales(run).count(lowered_scales(run)[0]) == 1  # the search has not begun again

    masters = load_file(run / "checkpoints" / "step-000008" / "model.safetensors")
    assert all(weight.dtype == torch.float32 and weight.isfinite().all() for weight in masters.values())
    gvm(tmp_path, "export", run, tmp_path / "model", "--dtype=float16")
    exported, start = load_file(tmp_path / "model" / "model.safetensors"), load_file(MODEL / "model.safetensors")
    torch.testing.assert_close(
        exported, {name: rounded(masters[name], torch.float16) for name in start}, rtol=0, atol=0
    )
    assert not any(torch.equal(exported[name], start[name].half()) for name in start if "proj" in name)
    assert "accuracy" in gvm(tmp_path, "eval", run)


@pytest.mark.vllm
@pytest.mark.parametrize(
    "keys", [{"learner__ranks": "2"}, {"learner__lora_rank": "4", "producer__weights": "adapter"}], ids=str
)
def test_vllm_samples_for_it(tmp_path, keys):
    given = steady(tmp_path, model__dtype="float16", run__steps="3", **VLLM, **keys)
    gvm(tmp_path, "run", CONFIG, *given, vllm=True)
    assert_all_trained(tmp_path, 3)


def test_a_model_whose_activations_overflow_ends_the_run_before_its_first_batch_with_the_cause(tmp_path):
    model = shutil.copytree(MODEL, tmp_path / "model")
    weights = load_file(model / "model.safetensors")
    larger = {name: 1000 * weight for name, weight in weights.items() if "layers.0.mlp" in name}
    save_file(weights | larger, model / "model.safetensors", {"format": "pt"})
    said = gvm(tmp_path, "run", CONFIG, *steady(tmp_path, model__dtype="float16", model__path=str(model)), status=1)
    assert 'the model may overflow in model.dtype = "float16"' in " ".join(said.split())
