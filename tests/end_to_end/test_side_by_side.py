"""Runs on one machine that name no address."""

from __future__ import annotations

import json
from contextlib import ExitStack

import pytest

from gvm_stream.commands.cli import main
from tests.support.gate import Gate
from tests.support.stream_processes import CONFIG, TIMEOUT_S, kill_all, started, steady

pytestmark = [pytest.mark.stream, pytest.mark.timeout(600)]


def without_address(folder, **keys):
    return [word for word in steady(folder, **keys) if not word.startswith("--stream.address")]


def status(capsys, *arguments):
    assert main(["status", *map(str, arguments), "--json"]) == 0
    return json.loads(capsys.readouterr().out)


@pytest.mark.essential
def test_three_runs_of_one_file_start_together(tmp_path, capsys):
    folders, steps = [tmp_path / name for name in ("run", "run-2", "run-3")], (3, 4, 5)
    with ExitStack() as stack:
        gates, runs = [], []
        for count in steps:
            (own := tmp_path / f"output of {count}").mkdir()
            gates.append(stack.enter_context(Gate(own)))
            given = ["run", str(CONFIG), "--plain", *without_address(tmp_path, run__steps=count)]
            runs.append(stack.enter_context(started(given, own / "out")))
        for gate in gates:
            gate.hold(0)
        assert [status(capsys, folder)["run"] for folder in folders] == [folder.name for folder in folders]
        assert main(["status", str(CONFIG), f"--run.dir={folders[0]}"]) == 2
        assert "run-3 are in progress" in capsys.readouterr().err
        assert main(["run", "--resume", str(folders[1])]) == 1
        assert "run-2 is in progress" in capsys.readouterr().err
        for gate in gates:
            gate.open()
        assert [run.wait(TIMEOUT_S) for run in runs] == [0, 0, 0]
    assert sorted(status(capsys, folder)["step"] for folder in folders) == [*steps]


def test_separate_commands_wait_for_their_own_allocator_also_after_its_kill(tmp_path, capsys):
    with ExitStack() as stack:

        def start(role, name, *more):
            given = [role, str(CONFIG), *more, *without_address(tmp_path, run__steps=6, run__dir=tmp_path / name)]
            return stack.enter_context(started(given, tmp_path / f"{role} of {name} {len(more)}"))

        gate = stack.enter_context(Gate(tmp_path))
        other = start("allocator", "run-2")
        peers = [start("producer", "run"), start("learner", "run")]
        first = start("allocator", "run")
        gate.hold(1)
        kill_all(first.pid)
        gate.open()
        assert [one.wait(TIMEOUT_S) for one in (start("allocator", "run", "--resume"), *peers)] == [0, 0, 0]
        assert other.poll() is None
        unjoined = status(capsys, CONFIG, f"--run.dir={tmp_path / 'run'}")  # the only run of the file in progress
        assert (unjoined["run"], unjoined["step"], unjoined["peers"]) == ("run-2", 0, [])

        # The run in its own folder has finished, so this one belongs to the numbered run.
        start("producer", "run", "--name=further")
        while not status(capsys, tmp_path / "run-2")["peers"]:
            assert other.poll() is None
    assert status(capsys, tmp_path / "run")["step"] == 6
