"""Where weights are published, and how files in shared memory are used again."""

import os
import re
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
from gvm_stream.learner.checkpoints.best_model import BestModel
from gvm_stream.runner.gpus.updates import UpdateSeconds
from gvm_stream.runner.preflight import preflight
from gvm_stream.stream.protocol.messages import Evaluated
from gvm_stream.stream.sizing import weights_folder as folder
from gvm_stream.stream.weights import source
from gvm_stream.stream.weights.publish import publish, reserve
from gvm_stream.stream.weights.shared_folder import shared_path
from tests.support import ROOT
from tests.support.described_cards import CARDS, QWEN
from tests.support.plain import plain_settings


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
    info, weights = filled(memory, 1), source.WeightsSource(StreamSection(), "p")
    with monkeypatch.context() as patched:
        patched.setattr(source, "verify_weights", lambda *_: pytest.fail("hashed"))
        async with weights.local(info) as path:
            path.write_bytes(bytes(info.size))
    with pytest.raises(WeightsError, match="have checksum"):
        await weights.local(info).__aenter__()


def test_auto_takes_memory_only_if_it_has_room_and_engines_can_reach_it(memory, tmp_path, monkeypatch):
    cluster = "stream.address=tcp://head:5710"
    assert folder.weights_root(config(tmp_path)) == str(memory)
    assert folder.weights_root(config(tmp_path, cluster)) == ""
    assert folder.weights_root(config(tmp_path, cluster, "stream.weights_address=tcp://head:5711")) == str(memory)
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
    with closing(BestModel(tmp_path, plain_settings(EvalSection, every_steps=1), 9, id, published=memory)) as best:
        for step in range(1, 5):
            best.announcement(step, filled(memory, step))
            best.evaluated(Evaluated(newest=step, best=min(step, 2)))
        best.wait()
    (kept,) = tmp_path.rglob("*.safetensors")
    assert kept.read_bytes() == save({"w": torch.full((5000,), 2.0)})
    assert os.listdir(memory) == ["v00000004.safetensors"]


def test_what_a_killed_run_has_left_counts_as_room_and_is_deleted_whatever_is_chosen(memory, tmp_path, monkeypatch):
    def leave():
        (left := shared_path(str(memory), folder.KIND, "killed")).mkdir()
        (left / "weights").write_bytes(b"")
        os.truncate(left / "weights", 1 << 30)

    monkeypatch.setattr(folder, "available_memory", lambda: 0)
    leave()
    assert folder.weights_root(config(tmp_path)) == str(memory)
    with closing(folder.WeightsFolder(config(tmp_path), resume=False)):
        assert not os.listdir(memory)


def test_the_forecast_of_an_update_goes_by_the_size_of_shared_memory_and_the_log_names_it(
    tmp_path, caplog, monkeypatch
):
    own, shape, gib = config(tmp_path), QWEN["7B"], 1 << 30
    roomy, small = folder.SharedMemory(999 * gib, 999 * gib), folder.SharedMemory(8 * gib, 999 * gib)
    fast, slow = (UpdateSeconds.of(own, shape, CARDS["80 GB"][0], host, shared=False) for host in (roomy, small))
    assert slow == UpdateSeconds.of(
        config(tmp_path, "learner.weights_dir="), shape, CARDS["80 GB"][0], roomy, shared=False
    )
    assert slow.background > 3 * fast.background
    monkeypatch.setattr(folder.SharedMemory, "here", lambda: small)
    monkeypatch.setattr(folder, "shape_of", lambda _: shape)
    with caplog.at_level("INFO"), closing(folder.WeightsFolder(own, resume=False)):
        assert re.search(r"would need \d+ GiB free in /dev/shm \(there are 8\)", caplog.text)


def test_weights_that_may_be_the_best_move_to_the_run_directory_and_stay_there_after_a_restart(memory, tmp_path):
    with closing(folder.WeightsFolder(config(tmp_path), resume=False)) as own:
        BestModel(tmp_path, plain_settings(EvalSection, every_steps=1), 9, id, published=own.path).announcement(
            1, filled(own.path, 1)
        )
        own.move_to_run_directory()
        assert not os.listdir(memory)
    with closing(folder.WeightsFolder(config(tmp_path), resume=True)) as own:
        best = BestModel(tmp_path, plain_settings(EvalSection, every_steps=1), 9, id, published=own.path)
        assert [one.version for one in best.announcement(2, filled(own.path, 2)).pinned] == [1, 2]
        best.evaluated(Evaluated(newest=1, best=1))
    assert (tmp_path / "checkpoints/best/model.safetensors").read_bytes() == save({"w": torch.full((5000,), 1.0)})
