"""What resumes by `train` and by the command do with the checkpoints of a run."""

from __future__ import annotations

import json
import re
import shlex
import shutil
from pathlib import Path

import pytest

import gvm_stream
from gvm_stream.commands.cli import main
from gvm_stream.common.files import checkpoint_folders
from gvm_stream.errors import ConfigError
from gvm_stream.runner.own_models import origin_of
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


def files(folder):
    return {path: path.stat().st_mtime_ns for path in folder.rglob("*") if path.is_file()}


def test_a_resume_continues_from_the_checkpoint_that_it_names_or_is_refused(tmp_path, capsys, monkeypatch):
    """One test, because the runs take seconds."""
    monkeypatch.chdir(tmp_path)
    run, saved = tmp_path / "run", Path("run/checkpoints")
    train(run, 3, save_steps=1)
    shutil.copytree(saved / "step-000003", "copy")
    shutil.copytree(saved / "step-000002", saved / "left-step-000004")
    Path("link").symlink_to(saved / "step-000002")
    before = files(run)
    for path, words, model in (
        (saved / "step-000001", "is older than step-000003", saved / "step-000001"),
        (f"{run}/checkpoints/step-000002/", "is older than step-000003", saved / "step-000002"),
        (saved / "step-000002/model.safetensors", "is older than step-000003", saved / "step-000002"),
        ("link", "is older than step-000003", "link"),
        (saved / "best", "is not among the checkpoints", saved / "best"),
        (saved / "left-step-000004", "is not among the checkpoints", saved / "left-step-000004"),
        ("copy", "(is not in the run|outside the checkpoints of a run)", "copy"),
        (saved / "step-000009", "does not exist, and the newest checkpoint is .*step-000003", None),
        ("run/checkpoint-2", "does not exist", None),
        ("step-000002", "does not exist", None),
    ):
        for named in ({"resume_from_checkpoint": path}, {"resume": path, "resume_from_checkpoint": True}):
            with pytest.raises(ConfigError, match=f"^{next(iter(named))} = .* {words}") as caught:
                train(run, 4, save_steps=1, **named)
            assert re.findall("model='(.*)'", str(caught.value)) == ([str(tmp_path / model)] if model else [])
        assert main(["run", "--resume", str(path)]) == 2
        assert re.search(words, said := capsys.readouterr().err)
        assert re.findall(r"--model.path=(\S+)", said) == ([str(tmp_path / model)] if model else [])
    assert files(run) == before

    assert main(["learner", str(saved / "step-000002"), "--resume", "--run.steps=3"]) == 2
    assert main([*shlex.split(capsys.readouterr().err.partition("with: gvm-stream")[2]), "--plain"]) == 0
    report = json.loads((tmp_path / "run-2/report.json").read_text())
    model = origin_of(report["config"]["model"]["path"]).path
    assert (report["steps"], model) == (1, str(run / "checkpoints/step-000002"))

    (saved / "step-000003/trainer/.metadata").unlink()
    with pytest.raises(ConfigError, match=r"cannot be continued from \(trainer/.metadata: No such file"):
        train(run, 4, save_steps=1, resume=saved / "step-000003")
    train(run, 4, save_steps=1, resume=saved / "step-000002")
    assert kept(run) == [1, 2, 3, 4]
    assert (saved / "left-step-000003/model.safetensors").read_bytes() == Path("copy/model.safetensors").read_bytes()
    assert main(["run", "--resume", str(saved / "step-000004"), "--plain"]) == 0
    assert "already done" in capsys.readouterr().out
    shutil.rmtree(saved / "step-000004")
    with pytest.raises(ConfigError, match="its last checkpoint, step-000004, is gone"):
        train(run, 4, save_steps=1, resume=True)
