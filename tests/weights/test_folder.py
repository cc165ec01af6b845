"""Where weights are published, and how files in shared memory are used again."""

import os
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
import torch
from safetensors import safe_open
from safetensors.torch import save

from gvm_stream.config import EvalSection, StreamSection
from gvm_stream.config.file import load_config
from gvm_stream.errors import ConfigError, WeightsError
from gvm_stream.learner.best import BestModel
from gvm_stream.runner.preflight import preflight
from gvm_stream.sizing import weights_folder as folder
from gvm_stream.weights import source
from gvm_stream.weights.publish import publish, reserve
from gvm_stream.wire.messages import Evaluated
from tests.support import ROOT


@pytest.fixture
def memory(monkeypatch):
    with TemporaryDirectory(dir="/dev/shm") as own:
        monkeypatch.setattr(folder, "SHARED_MEMORY", own)
        yield Path(own)


def config(run, *keys):
    return load_config(ROOT / "examples" / "arithmetic.toml", [f"run.dir={run}", "learner.weights_dir=auto", *keys])


def filled(root, version):
    content = save({"w": torch.full((5000,), float(version))})
    with reserve(root, version, len(content), keep=1).open("r+b") as file:
        file.write(content)
    return publish(None, root, version, "", None, keep=1)


def test_a_file_is_used_again_unless_it_is_mapped_or_linked(memory):
    assert len({os.stat(filled(memory, version).path).st_ino for version in range(3)}) == 1
    with safe_open(filled(memory, 3).path, "pt") as file:
        mapped = file.get_tensor("w")
    del file
    os.link(filled(memory, 4).path, memory / "held")
    held = (memory / "held").read_bytes()
    filled(memory, 5)
    assert (mapped.unique().tolist(), (memory / "held").read_bytes()) == ([3], held)
    assert sorted(os.listdir(memory)) == ["held", "v00000005.safetensors"]


def test_memory_without_room_is_an_error_that_names_the_key(memory):
    with pytest.raises(WeightsError, match=r"No space left.*learner\.weights_dir"):
        reserve(memory, 0, 1 << 50, keep=1)
    assert not os.listdir(memory)


async def test_a_local_file_is_hashed_only_if_it_has_changed(memory, monkeypatch):
    info, weights = filled(memory, 1), source.WeightsSource(StreamSection(), "p", memory)
    with monkeypatch.context() as patched:
        patched.setattr(source, "verify_weights", lambda *_: pytest.fail("hashed"))
        async with weights.local(info) as path:
            path.write_bytes(bytes(info.size))
    with pytest.raises(WeightsError, match="have checksum"):
        await weights.local(info).__aenter__()


def test_auto_takes_memory_only_if_it_has_room_and_engines_can_reach_it(memory, tmp_path, monkeypatch):
    cluster = "stream.address=tcp://head:5710", "stream.allow_plaintext=true"
    assert folder.weights_root(config(tmp_path)) == str(memory)
    assert folder.weights_root(config(tmp_path, *cluster)) == ""
    assert folder.weights_root(config(tmp_path, *cluster, "stream.weights_address=tcp://head:5711")) == str(memory)
    monkeypatch.setattr(folder, "available_memory", lambda: 1 << 20)
    monkeypatch.setattr(folder, "file_system", lambda path: "fuse.drive" if path.name == "drive" else "ext4")
    assert folder.weights_root(config(tmp_path)) == ""
    assert folder.weights_root(config(tmp_path / "drive")) == folder.tempfile.gettempdir()


@pytest.mark.parametrize("given", [False, True])
def test_runs_have_folders_of_their_own_and_leave_nothing(given, memory, tmp_path):
    first, second = (config(tmp_path / name, *[f"learner.weights_dir={memory}"] * given) for name in "ab")
    with closing(folder.WeightsFolder(first, resume=False)) as own:
        path = Path(filled(own.path, 1).path)
        folder.WeightsFolder(second, resume=False).close()
        folder.delete_published(first)
        assert path.exists()
    assert not os.listdir(memory)


def test_a_folder_that_cannot_be_made_is_refused_before_the_start(tmp_path):
    with pytest.raises(ConfigError, match=r"learner\.weights_dir = .*expected a folder that can be written"):
        preflight(config(tmp_path, f"learner.weights_dir={__file__}/weights"))
    with pytest.raises(ConfigError, match='"Auto": expected "auto"'):
        preflight(config(tmp_path, "learner.weights_dir=Auto"))


def test_only_the_best_model_is_copied_to_the_run_directory(memory, tmp_path):
    with closing(BestModel(tmp_path, EvalSection(every_steps=1), 9, id, published=memory)) as best:
        for step in range(1, 5):
            best.announcement(step, filled(memory, step))
            best.evaluated(Evaluated(newest=step, best=min(step, 2)))
        best.wait()
    (kept,) = tmp_path.rglob("*.safetensors")
    assert kept.read_bytes() == save({"w": torch.full((5000,), 2.0)})
    assert os.listdir(memory) == ["v00000004.safetensors"]
