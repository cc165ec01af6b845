"""What would stop a checkpoint is found before training, and a save that fails all the same ends the run."""

from __future__ import annotations

import resource
import shutil
import signal

import pytest

from gvm_stream.errors import ModelError
from gvm_stream.learner.checkpoints.save_and_load import complete_checkpoints
from gvm_stream.stream.sizing.disk_needs import bytes_to_come
from tests.support.gate import Gate
from tests.support.matrix.full_run import wait_until
from tests.support.matrix.rows import Row
from tests.support.matrix.short_run import short_config, train
from tests.support.stream_processes import CONFIG, TIMEOUT_S, find, started, steady

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is disabled")


def test_too_little_room_is_found_before_any_weights_are_published(tmp_path, monkeypatch):
    usage = shutil.disk_usage(tmp_path)._replace(free=1 << 20)
    monkeypatch.setattr(shutil, "disk_usage", lambda path: usage)
    with pytest.raises(
        ModelError, match=r"checkpoints cannot be saved .*: No space .* for 2 of them, 1 MiB each, .* \(1 MiB free"
    ):
        train(short_config(Row(), tmp_path))
    assert not list((tmp_path / "run").iterdir())


@pytest.mark.parametrize(("free_mib", "with_allocator"), [(3, False), (20, True)])
def test_published_weights_and_the_spool_need_room_too(tmp_path, monkeypatch, free_mib, with_allocator):
    usage = shutil.disk_usage(tmp_path)._replace(free=free_mib << 20)
    monkeypatch.setattr(shutil, "disk_usage", lambda path: usage)
    if with_allocator:
        (tmp_path / "run").mkdir()
        (tmp_path / "run" / "prompts.msgpack").touch()
    with pytest.raises(ModelError, match=r"beside \d+ MiB of published weights and rollouts"):
        train(short_config(Row(), tmp_path, "allocation.prompts_per_step=100000"))


def test_a_resumed_run_needs_no_room_for_the_weights_that_it_has(tmp_path):
    config = short_config(Row(), tmp_path)
    (weights := tmp_path / "run" / "weights").mkdir(parents=True)
    (weights / "v1").write_bytes(bytes(400))
    (weights / "evaluated").hardlink_to(weights / "v1")
    assert bytes_to_come(config, 100, 100, steps=50) == 5 * 400


def test_a_link_to_a_disk_that_is_not_there_is_found_as_well(tmp_path):
    (tmp_path / "run").mkdir()
    (tmp_path / "run" / "checkpoints").symlink_to(tmp_path / "unmounted" / "checkpoints")
    with pytest.raises(ModelError, match="checkpoints cannot be saved"):
        train(short_config(Row(), tmp_path))


@pytest.mark.stream
@pytest.mark.parametrize("interrupted", [False, True])
def test_a_last_save_that_fails_ends_the_run_and_leaves_the_checkpoint_before(tmp_path, interrupted):
    given = steady(
        tmp_path,
        run__steps="1000" if interrupted else "8",
        learner__checkpoint_every="4",
        allocation__max_lag="0",
    )
    checkpoints, output = tmp_path / "run" / "checkpoints", tmp_path / "out"
    with Gate(tmp_path) as gate, started(["run", str(CONFIG), "--plain", *given], output) as run:
        gate.hold(5)
        wait_until((checkpoints / "step-000004").exists, [])
        # Published weights fit, the state of the optimiser does not.
        resource.prlimit(find(run.pid, "learner"), resource.RLIMIT_FSIZE, (1_000_000, 1_000_000))
        if interrupted:
            run.send_signal(signal.SIGINT)
        gate.open()
        assert run.wait(TIMEOUT_S) == 1
    assert f"cannot be saved in {checkpoints}: File too large" in output.read_text()
    assert [checkpoint.step for checkpoint in complete_checkpoints(checkpoints)] == [4]
