"""The learner on several ranks, started by the product's own commands and by torchrun, and ranks that are killed."""

from __future__ import annotations

import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch.distributed as dist

from gvm_stream.commands.cli import main
from gvm_stream.config.file import load_config
from gvm_stream.errors import ConfigError
from gvm_stream.learner.distributed.ranks import _attempt
from gvm_stream.runner.launch import ranks_to_start
from tests.support import forks
from tests.support.effort import effort
from tests.support.gate import Gate
from tests.support.rank_kills import trials
from tests.support.stream_processes import (
    CONFIG,
    TIMEOUT_S,
    descendants,
    find,
    gone_within,
    kill,
    ranks_of,
    report,
    started,
    steady,
    wait_for_status,
)

pytestmark = [pytest.mark.stream, pytest.mark.timeout(4 * TIMEOUT_S)]


@pytest.mark.parametrize("way", ["learner", "torchrun"])
def test_killed_ranks_come_back_and_nothing_is_lost(way, tmp_path):
    found = trials(way, kills := effort(1, 2), tmp_path, cold=effort(False, True))
    assert (found["came_back"], found["rollouts_lost"], found["outcome"]) == (kills, 0, "interrupted")


def test_run_starts_the_ranks_and_outlives_a_rank_and_their_launcher(tmp_path):
    small = {"learner__checkpoint_every": "2"}
    given = steady(tmp_path, learner__ranks="2", run__steps="100000", **small)
    with started(["run", str(CONFIG), "--plain", *given], tmp_path / "out") as run:
        step = wait_for_status(given, lambda status: status.step >= 3).step
        for victim in (lambda: ranks_of(run.pid)[1], lambda: find(run.pid, "learner")):
            ranks = ranks_of(run.pid)
            kill(victim())
            assert gone_within(list(ranks.values()), TIMEOUT_S) == []
            step = wait_for_status(given, lambda status: True).step
            wait_for_status(given, lambda status, step=step: status.step >= step + 2)
        everyone = descendants(run.pid)
        run.send_signal(signal.SIGINT)
        assert run.wait(TIMEOUT_S) == 130
        assert gone_within(everyone, TIMEOUT_S) == []
    assert (tmp_path / "out").read_text().count("learner ended (killed by signal 9) and is restarted") == 2
    assert report(tmp_path)["ledger_conserved"]


def test_a_producer_is_started_again_as_often_as_it_is_told(tmp_path):
    given = steady(tmp_path, run__steps="100000")
    common = [str(CONFIG), *given]
    with (
        Gate(tmp_path) as gate,
        started(["allocator", *common], tmp_path / "allocator"),
        started(["learner", *common], tmp_path / "learner"),
        started(["producer", *common, "--restarts=1"], tmp_path / "producer") as producer,
    ):
        for _ in range(2):
            kill(gate.hold(gate.version + 2))
        assert producer.wait(TIMEOUT_S) == 128 + signal.SIGKILL
    assert (tmp_path / "producer").read_text().count("is restarted") == 1


def test_a_learner_is_started_again_as_often_as_it_is_told(tmp_path):
    given = steady(tmp_path, learner__checkpoint_every="2", run__steps="100000")
    common = [str(CONFIG), *given]
    with (
        started(["allocator", *common], tmp_path / "allocator"),
        started(["learner", *common, "--resume", "--restarts=1"], tmp_path / "learner") as learner,
        started(["producer", *common], tmp_path / "producer"),
    ):
        step = 0
        for _ in range(2):
            step = wait_for_status(given, lambda status, step=step: status.step >= step + 4).step
            kill(find(learner.pid, "learner"))
        assert learner.wait(TIMEOUT_S) == 128 + signal.SIGKILL
    assert (tmp_path / "learner").read_text().count("is restarted") == 1


@pytest.mark.parametrize(
    ("words", "variables", "expected"),
    [([], {}, "expected --resume too"), (["--resume"], {"WORLD_SIZE": "2"}, "torchrun's --max-restarts")],
)
def test_restarts_that_could_not_continue_the_run_are_refused(words, variables, expected, monkeypatch, capsys):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert main(["learner", str(CONFIG), "--restarts=1", *words]) == 2
    assert expected in capsys.readouterr().err


def test_an_error_of_the_ranks_is_not_tried_again_and_their_arguments_stay_text(tmp_path):
    folder = tmp_path / "a$$b${local_rank}"
    (folder / "run" / "checkpoints").mkdir(parents=True)
    command = [sys.executable, "-m", "gvm_stream", "learner", str(CONFIG), *steady(folder, learner__ranks="2")]
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    assert done.returncode == 2
    assert done.stderr.count(f'error: run.dir = "{folder}/run" holds checkpoints already') == 1
    assert "Traceback" not in done.stderr


def test_ranks_agree_on_a_new_word_whatever_the_dead_have_left_in_the_store():
    store = dist.TCPStore("127.0.0.1", 0, is_master=True)
    words = set()
    for _ in range(3):
        for left in ("a question of a dead rank", *words):
            store.queue_push("gvm_stream_attempt", left)
        with ThreadPoolExecutor(4) as threads:
            (word,) = set(threads.map(lambda rank: _attempt(store.clone(), rank, 4), range(4)))
        words.add(word)
    assert len(words) == 3


def test_a_rank_that_hangs_after_the_death_of_another_is_ended(tmp_path):
    """As inside NCCL, which does not notice it."""
    (tmp_path / "hang.py").write_text(
        "import os, signal, threading\n"
        "from gvm_stream.learner.distributed import ranks\n"
        "ranks.STUCK_S = 0.2\n"
        "signal.signal(signal.SIGTERM, signal.SIG_IGN)\n"
        "with ranks.join_ranks('cpu') as joined:\n"
        "    joined.gather(None)\n"
        "    os.kill(os.getpid(), signal.SIGKILL) if joined.rank else threading.Event().wait()\n"
    )
    assert "error: the learner ends because of rank 1, which is gone" in forks.on_two_ranks(tmp_path / "hang.py")[1]


def test_under_torchrun_no_ranks_are_started_and_another_number_is_refused(monkeypatch):
    config = load_config(CONFIG, ["learner.ranks=2"])
    assert ranks_to_start(config) == 2
    monkeypatch.setenv("WORLD_SIZE", "8")
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "2")
    assert ranks_to_start(config) == 1
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "4")
    with pytest.raises(ConfigError, match=r"learner.ranks = 2, and torchrun has started 4 here"):
        ranks_to_start(config)
