"""What resumes by `train` and by the command do with the checkpoints of a run."""

from __future__ import annotations

import json

import pytest

import gvm_stream
from gvm_stream.cli import main
from gvm_stream.files import checkpoint_folders
from tests.support import ROOT
from tests.support.stream_processes import free_address

pytestmark = [pytest.mark.stream, pytest.mark.usefixtures("quick_start")]

EXAMPLE = ROOT / "examples" / "arithmetic"
ROWS = [json.loads(line) for line in (EXAMPLE / "train.jsonl").read_text().splitlines()[:100]]


def short(completions, **_):
    return [-float(len(one)) for one in completions]


def train(folder, steps, model=EXAMPLE / "model", **more):
    config = {"metrics.port": 0, "eval.prompts": 2, "stream.address": free_address()}
    fields = {"per_device_train_batch_size": 8, "max_completion_length": 4, "max_steps": steps}
    return gvm_stream.train(model, ROWS, short, output_dir=folder, config=config, **fields | more)


def kept(folder):
    return [step for step, _ in checkpoint_folders(folder / "checkpoints")]


@pytest.mark.essential
def test_only_a_limit_that_a_resume_gives_deletes_saved_checkpoints(tmp_path, capsys):
    run = tmp_path / "run"
    train(run, 2, save_steps=1, save_total_limit=2)
    train(run, 3, save_strategy="no", resume_from_checkpoint=True)
    assert kept(run) == [1, 2, 3]
    command = ["run", "--resume", str(run), "--plain"]
    assert main([*command, "--run.steps=4"]) == 0
    assert kept(run) == [1, 2, 3, 4]
    assert " deletes " not in capsys.readouterr().out
    assert main([*command, "--run.steps=5", "--learner.keep_checkpoints=2", "--learner.keep_every=1"]) == 0
    assert kept(run) == [4, 5]
    assert "= 2 deletes the checkpoints step-000001, step-000002, step-000003 in " in capsys.readouterr().out
