"""A run depends on no other run for its models."""

import json
import os
import shutil
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_file

from gvm_stream.broker.resume.allowed_changes import SPOOL, read_config
from gvm_stream.config.dotted_keys import nested
from gvm_stream.config.file import parse_config, written
from gvm_stream.errors import ConfigError
from gvm_stream.learner.model import load_model
from gvm_stream.models.files import ADAPTER, base_of
from gvm_stream.runner.own_models import delete_left_copies, for_one_process, keep_models, origin_of
from tests.support import ROOT

MODEL = ROOT / "examples" / "arithmetic" / "model"
WEIGHTS = "model.safetensors"


@pytest.fixture(autouse=True)
def parent(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("step-000001", "step-000002", "best"):
        save(name)
    return tmp_path / "parent"


def save(name):
    (folder := Path("parent/checkpoints", name, "trainer")).mkdir(parents=True)
    (folder.parent / "config.json").write_text("{}")
    (folder.parent / WEIGHTS).write_text(name)


def config(model, run="child", **keys):
    given = {"model.path": str(model), "run.dir": str(Path(run).absolute()), "data.train": "rows.jsonl"}
    return parse_config(nested(given | {key.replace("__", "."): value for key, value in keys.items()}), "test")


def weights(path):
    return Path(path, WEIGHTS).read_text()


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("parent", "step-000002"),
        ("parent/checkpoints/", "step-000002"),
        ("parent/checkpoints/step-000001", "step-000001"),
        ("parent/../parent/checkpoints/best", "best"),
        ("linked", "step-000001"),
        ("of_links", "best"),
    ],
)
def test_the_copy_outlives_the_other_run_however_it_is_named(parent, name, expected):
    Path("linked").symlink_to(parent / "checkpoints" / "step-000001")
    shutil.copytree(parent / "checkpoints" / "best", "of_links", copy_function=os.symlink)
    kept = keep_models(config(name, learner__teacher=name, learner__loss="distill", run__recipe=""))
    save("step-000003")
    assert for_one_process(config(name), Path()).model.path == kept.model.path
    shutil.rmtree(parent)
    assert for_one_process(config(name), Path()).model.path == kept.model.path
    assert weights(kept.model.source) == weights(kept.learner.teacher_source) == expected
    assert not Path(kept.model.path, "trainer").exists()


def test_a_model_outside_runs_is_not_copied():
    assert keep_models(config(MODEL)).model.path == str(MODEL)
    assert not Path("child").exists()


def test_a_run_without_a_checkpoint_is_no_model(parent):
    shutil.rmtree(parent / "checkpoints")
    (parent / "allocator").mkdir()
    (parent / "allocator" / "config.json").touch()
    with pytest.raises(ConfigError, match="'parent' is a run without a checkpoint"):
        _ = config("parent").model.source


def test_a_moved_run_and_a_run_from_its_configuration_have_their_own_copies(parent):
    kept = keep_models(config("parent"))
    Path("child/config.json").write_bytes(written(kept))
    checksum = origin_of("parent").checksum
    shutil.rmtree(parent)
    moved = read_config(Path("child").rename("moved") / "config.json")
    last = keep_models(config(moved.model.path, "grandchild"))
    shutil.rmtree("moved")
    assert (weights(last.model.path), origin_of(last.model.path).checksum) == ("step-000002", checksum)


def test_the_copy_of_a_refused_run_is_not_taken_for_the_newest_checkpoint():
    keep_models(config("parent"))
    save("step-000003")
    delete_left_copies(config("parent"))
    assert weights(keep_models(config("parent")).model.path) == "step-000003"


@pytest.mark.parametrize("place", ["exported", "parent/checkpoints/step-000003"])
def test_an_adapter_brings_its_base(parent, place):
    Path(place).mkdir()
    Path(place, ADAPTER).write_text(json.dumps({"base_model_name_or_path": str(parent / "checkpoints" / "best")}))
    kept = keep_models(config(place))
    shutil.rmtree(parent)
    save("best")  # another run has taken its place
    (parent / "checkpoints" / "best" / WEIGHTS).write_text("other")
    assert weights(base_of(kept.model.path)) == "best"


@pytest.mark.parametrize(("begun", "share"), [(False, 1), (True, 0)])
def test_a_new_adapter_in_16_bits_has_the_small_update_of_its_base(parent, begun, share):
    start = {name: one.bfloat16().float() for name, one in load_file(MODEL / WEIGHTS).items()}
    trained = {name: one * (1 + 2**-10) for name, one in start.items()}
    checkpoint = shutil.copytree(MODEL, parent / "checkpoints" / "step-000003")
    save_file(trained, checkpoint / WEIGHTS, {"format": "pt"})
    if begun:  # by an earlier release: its adapter was trained on the nearest numbers
        ("child" / SPOOL).parent.mkdir(parents=True)
        ("child" / SPOOL).touch()
    kept = keep_models(config("parent", model__dtype="bfloat16", learner__lora_rank=2))
    loaded = load_model(kept.model.source, "bfloat16", "cpu").state_dict()
    before, after, found = (torch.cat([one[name].flatten() for name in start]) for one in (start, trained, loaded))
    update = after - before
    assert float(update @ (found - before) / (update @ update)) == pytest.approx(share, abs=0.1)
