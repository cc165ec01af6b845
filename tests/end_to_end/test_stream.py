"""The whole stream with real processes, sockets, engine, verifier and learner: it survives every kill."""

from __future__ import annotations

import json
import signal
from collections.abc import Sequence
from pathlib import Path

import pytest
import trio

from gvm_stream.learner.checkpoints.save_and_load import complete_checkpoints
from tests.support import chaos
from tests.support.gate import Gate
from tests.support.stream_processes import (
    BATCH,
    COLD,
    CONFIG,
    TIMEOUT_S,
    assert_account_sums,
    descendants,
    find,
    gone_within,
    kill,
    kill_all,
    report,
    started,
    steady,
    wait_for_children,
    wait_for_status,
)

pytestmark = [pytest.mark.stream, pytest.mark.timeout(2 * TIMEOUT_S)]


@pytest.mark.essential
def test_nothing_is_lost_when_any_process_is_killed(tmp_path: Path) -> None:
    given, output = steady(tmp_path, run__steps="10", learner__checkpoint_every="2"), tmp_path / "out.txt"
    with Gate(tmp_path) as gate, started(["run", str(CONFIG), "--plain", *given], output) as supervisor:
        kill(gate.hold(1))
        for victim, version in (("learner", 3), ("allocator", 6)):
            gate.hold(version)
            kill(find(supervisor.pid, victim))
        gate.open()
        assert supervisor.wait(TIMEOUT_S) == 0, output.read_text()
    content = report(tmp_path)
    assert output.read_text().count("killed by signal 9") == 3
    assert content["outcome"] == "finished"
    assert content["attempts"]["expired"] > 0
    assert content["faults"]["allocator_restarts"] == 1
    assert content["rollouts_by_fate"]["trained"] + content["rollouts_by_fate"].get("zero_signal", 0) == 10 * BATCH
    assert [row["step"] for row in content["history"]["steps"]] == list(range(10))
    assert content["max_lag"] <= 1
    assert_account_sums(content)
    assert (tmp_path / "run" / "report.html").stat().st_size > 10_000


def test_a_run_is_resumed_after_ctrl_c_and_after_kill_9_of_everything(tmp_path: Path) -> None:
    given = steady(tmp_path, run__steps="100000", learner__checkpoint_every="3")
    resume = ["run", "--resume", str(tmp_path / "run"), "--plain"]
    output = tmp_path / "out.txt"
    with Gate(tmp_path) as gate, started(["run", str(CONFIG), "--plain", *given], output) as supervisor:
        gate.hold(2)
        everyone = descendants(supervisor.pid)
        supervisor.send_signal(signal.SIGINT)
        gate.open()
        assert supervisor.wait(TIMEOUT_S) == 130, output.read_text()
        assert gone_within(everyone, TIMEOUT_S) == []
    first = report(tmp_path)
    assert first["outcome"] == "interrupted"
    assert first["heldout_before"] is not None
    assert first["heldout_after"] is None
    assert_account_sums(first)
    assert complete_checkpoints(tmp_path / "run" / "checkpoints")[0].step == first["steps"] >= 2

    resume.append(f"--run.steps={(steps := first['steps'] + 6)}")
    with Gate(tmp_path) as gate, started(resume, tmp_path / "again.txt") as supervisor:
        gate.hold(first["final_version"] + 3)
        kill_all(supervisor.pid)

    output = tmp_path / "and_again.txt"
    with started(resume, output) as supervisor:
        assert supervisor.wait(TIMEOUT_S) == 0, output.read_text()
    last = report(tmp_path)
    assert last["outcome"] == "finished"
    assert last["heldout_after"] is not None
    assert [row["step"] for row in last["history"]["steps"]] == list(range(steps))
    versions = [row["version"] for row in last["history"]["steps"]]
    assert versions == sorted(set(versions))
    assert last["rollouts_by_fate"]["trained"] + last["rollouts_by_fate"].get("zero_signal", 0) == steps * BATCH
    assert_account_sums(last)


def test_ctrl_c_before_the_run_has_begun_is_no_error(tmp_path: Path) -> None:
    output = tmp_path / "out.txt"
    with started(["run", str(CONFIG), "--plain", *steady(tmp_path)], output, COLD) as supervisor:
        wait_for_children(supervisor.pid, 3)  # the fork server, the allocator, and what either has started
        everyone = descendants(supervisor.pid)
        supervisor.send_signal(signal.SIGINT)
        assert supervisor.wait(TIMEOUT_S) == 130, output.read_text()
        assert gone_within(everyone, TIMEOUT_S) == []  # one that is importing notices it afterwards
    assert "error" not in output.read_text()


def test_by_hand_in_any_order_with_two_producers_and_no_lag(tmp_path: Path) -> None:
    given = steady(tmp_path, run__steps="3", allocation__max_lag="0", allocation__policy="uniform")
    common = ["--config", str(CONFIG), *given]
    with (
        Gate(tmp_path) as gate,
        started(["producer", "--name", "left", *common], tmp_path / "left.txt") as left,
        started(["producer", "--name", "right", *common], tmp_path / "right.txt") as right,
        started(["learner", *common], tmp_path / "learner.txt") as learner,
        started(["allocator", *common], tmp_path / "allocator.txt") as allocator,
    ):
        status = wait_for_status(
            given, lambda status: sum(peer.version >= 0 for peer in status.peers if peer.role == "producer") == 2
        )
        assert {peer.name for peer in status.peers} == {"left", "right", "learner"}
        gate.open()
        assert [process.wait(TIMEOUT_S) for process in (allocator, learner, left, right)] == [0, 0, 0, 0]
    content = report(tmp_path)
    assert content["outcome"] == "finished"
    assert content["max_lag"] == 0
    assert content["mean_lag"] == 0
    assert_account_sums(content)


def test_without_the_allocator_the_others_end_soon_after_they_are_told_to(tmp_path: Path) -> None:
    given = steady(tmp_path, run__steps="100000", stream__silence_s="3")
    common = ["--config", str(CONFIG), *given]
    with (
        started(["allocator", *common], tmp_path / "allocator.txt") as allocator,
        started(["producer", *common], tmp_path / "producer.txt") as producer,
        started(["learner", *common], tmp_path / "learner.txt") as learner,
    ):
        wait_for_status(given, lambda status: status.step >= 2)
        everyone = [*descendants(producer.pid), producer.pid, *descendants(learner.pid), learner.pid]
        allocator.kill()
        producer.send_signal(signal.SIGTERM)
        learner.send_signal(signal.SIGTERM)
        assert [producer.wait(TIMEOUT_S), learner.wait(TIMEOUT_S)] == [130, 130]
        assert gone_within(everyone, TIMEOUT_S) == []
    assert "ends: producer leaves" in (tmp_path / "producer.txt").read_text()
    assert complete_checkpoints(tmp_path / "run" / "checkpoints")[0].step >= 2
    for name in ("learner", "producer"):
        assert "Traceback" not in (tmp_path / f"{name}.txt").read_text()


async def train(folder: Path, faults: Sequence[tuple[str, int]]) -> list[list[int]]:
    """Works that a synchronous run of a deterministic engine trains on, with (who is killed, at which version)."""
    with Gate(folder) as gate:
        async with chaos.cluster(folder, producers=2) as running:
            for victim, version in faults:
                gate.hold(version)
                running.kill(victim)
                running.start(victim, again=True)
            gate.open()
            assert await running.wait("allocator") == 0
            await running.wait("learner")
    batches: list[list[int]] = json.loads((folder / "run" / "checkpoints" / "10.json").read_text())
    return batches


def test_a_run_trains_on_the_same_batches_whichever_process_is_killed(tmp_path: Path) -> None:
    batches = {}
    for name, faults in {
        "undisturbed": [],
        "killed": [("learner", 2), ("allocator", 4), ("producer-0", 6), ("learner", 7)],
    }.items():
        folder = tmp_path / name
        folder.mkdir()
        chaos.write_config(folder, rollouts=320, batch=32, **{"allocation.max_lag": "0"})
        batches[name] = trio.run(train, folder, faults)
    assert batches["killed"] == batches["undisturbed"]
    assert [len(batch) for batch in batches["killed"]] == [32] * 10
