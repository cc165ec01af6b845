"""A run begins from the directory of another, which is then extended and removed."""

import json
import shutil

import pytest

import gvm_stream
from gvm_stream.runner.own_models import origin_of
from gvm_stream.tasks.data.prompt_store import load_prompt_set
from tests.support import ROOT, forks
from tests.support.checksum_reward import checksum
from tests.support.effort import few
from tests.support.stream_processes import CONFIG, TIMEOUT_S, few_rows, started, steady

pytestmark = [pytest.mark.stream, pytest.mark.timeout(5 * TIMEOUT_S)]

LORA = {"learner__lora_rank": "2"}
KEYS = {"whole": ({}, {}), "new adapter": ({}, LORA | {"model__dtype": "bfloat16"}), "adapter": (LORA, LORA)}
"""Those of the parent and of the child."""


def heldout(run):
    return {prompt.text for prompt in load_prompt_set(run / "prompts.msgpack").heldout}


@pytest.mark.parametrize("case", few(KEYS, ["whole"]))
def test_the_commands_resume_export_and_evaluate_a_run_without_its_parent(tmp_path, case):
    def gvm(*arguments):
        with started([*map(str, arguments)], output := tmp_path / "out.txt") as process:
            assert process.wait(TIMEOUT_S) == 0
        return output.read_text()

    of_parent, of_child = KEYS[case]
    parent, child = tmp_path / "run", tmp_path / "child"
    gvm("run", CONFIG, *steady(tmp_path, run__steps="1", data__heldout="", data__heldout_share="0.125", **of_parent))
    inherited = heldout(parent)
    keys = {"run__steps": "1", "run__dir": str(child), "model__path": str(parent), **of_child}
    keys |= {"data__heldout": "", "data__heldout_share": "0.5", "eval__prompts": "64"}
    assert f"own copy of the model {parent}/checkpoints/step-000001" in gvm("run", CONFIG, *steady(tmp_path, **keys))
    shutil.rmtree(parent)
    gvm("run", "--resume", child, "--run.steps=2", f"--model.path={parent}")
    assert json.loads((child / "report.json").read_text())["steps"] == 2
    assert "warning" not in gvm("export", child, tmp_path / "exported")
    assert heldout(child) == inherited
    assert f": {len(inherited)} prompts," in gvm("eval", child)


@forks.quick_start()
def test_the_same_call_resumes_its_run_after_the_parent_is_extended_or_removed(tmp_path):
    def train(model, name, steps):
        config = {"metrics.port": 0, "eval.prompts": 4, "verifier.overlong.mode": "score"}
        config |= {"data.heldout_share": 1 / 16} if name == "parent" else {}
        keys = {"steps": steps, "max_tokens": 8, "prompts_per_step": 4, "lr": 1e-5, "resume": True, "config": config}
        return gvm_stream.train(model, few_rows("train"), checksum, output_dir=tmp_path / name, **keys)

    model, parent = ROOT / "examples" / "arithmetic" / "model", tmp_path / "parent"
    first = train(model, "parent", 1).model_path
    train(parent, "child", 1)
    assert heldout(tmp_path / "child") == heldout(parent)
    train(model, "parent", 2)
    assert train(parent, "child", 1).report["steps"] == 1
    shutil.rmtree(parent)
    result = train(parent, "child", 2)
    assert (result.run_dir.name, result.report["steps"]) == ("child", 2)
    assert origin_of(result.report["config"]["model"]["path"]).path == str(first)
    assert (result.save_model() / "model.safetensors").is_file()
