"""A process joins only its own run, learns of its end from the run directory, and waits once over all its starts."""

import shutil
import threading

import pytest
import trio
from msgspec.structs import replace

from gvm_stream.broker.peers.joining import check_same_run
from gvm_stream.broker.peers.lobby import Lobby
from gvm_stream.common.processes.deadline import DEADLINE_FILE, Deadline
from gvm_stream.config.file import load_config
from gvm_stream.errors import RunOver, StreamError
from gvm_stream.stream.protocol.authentication import listening
from gvm_stream.stream.protocol.link import open_link
from gvm_stream.stream.protocol.membership import Membership, open_run, record_ending
from gvm_stream.stream.protocol.messages import PROTOCOL, Hello
from gvm_stream.stream.protocol.waiting import AllocatorWait
from tests.support.doubles import local_stream
from tests.support.stream_processes import CONFIG


def config_in(folder, *keys):
    return load_config(CONFIG, [f"run.dir={folder}", *keys])


def admits(run, identity, role="learner"):
    try:
        check_same_run(Hello(protocol=PROTOCOL, role=role, name="n", epoch=1, agreed={}, run=identity), run)
    except StreamError:
        return False
    return True


@pytest.mark.parametrize(
    ("folder", "host", "key", "admitted"),
    [
        ("run", "", "learner.lr=1e-6", True),
        ("own", "", "learner.micro_batch_tokens=999", True),
        ("own", "far", "data.train=/mnt/copy/train.jsonl", True),
        ("mnt/run", "far", "allocation.prompts_per_step=3", True),
        ("project/run", "", "learner.lr=1e-6", False),
        ("other", "far", "run.seed=7", False),
        ("other", "", "data.train=more.jsonl", False),
        ("other", "", "allocation.prompts_per_step=3", False),
    ],
)
def test_another_folder_with_other_settings_is_another_run(tmp_path, folder, host, key, admitted):
    identity = Membership(config_in(tmp_path / folder, key), "learner").identity()
    assert admits(open_run(config_in(tmp_path / "run")), replace(identity, host=host or identity.host)) == admitted


def test_a_peer_rejoins_its_restarted_allocator_and_not_a_new_run_in_the_same_folder(tmp_path):
    member = Membership(config := config_in(tmp_path), "producer")
    member.join(open_run(config).stored_id)
    assert admits(open_run(config), member.identity())
    shutil.rmtree(tmp_path / "allocator")
    assert not admits(open_run(config), member.identity())


def test_a_producer_that_has_loaded_an_earlier_reward_may_not_rejoin(tmp_path):
    member = Membership(config := config_in(tmp_path), "producer")
    member.join((run := open_run(config)).stored_id, "old")
    assert admits(replace(run, reward_code="old"), member.identity(), "producer")
    assert not admits(replace(run, reward_code="new"), member.identity(), "producer")


def test_checkpoints_on_another_host_bind_a_learner_to_their_run(tmp_path):
    own, other = (open_run(config_in(tmp_path / name)) for name in ("own", "other"))
    Membership(config := config_in(tmp_path / "learner"), "learner").join(own.stored_id)
    assert admits(other, Membership(config, "learner").identity())
    (tmp_path / "learner" / "checkpoints" / "step-000002").mkdir(parents=True)
    assert [admits(run, Membership(config, "learner").identity()) for run in (own, other)] == [True, False]


def test_a_folder_with_another_run_lets_a_producer_join_its_numbered_successor_only(tmp_path):
    _, numbered, other = (open_run(config_in(tmp_path / name)) for name in ("run", "run-2", "other"))
    identity = Membership(config_in(tmp_path / "run"), "producer").identity()
    assert [admits(run, identity, "producer") for run in (numbered, other)] == [True, False]
    assert not admits(numbered, identity, "learner")


@pytest.mark.parametrize(("outcome", "keys"), [("failed", ()), ("interrupted", ()), ("finished", ("run.steps=9999",))])
def test_a_run_that_may_be_resumed_is_waited_for_until_it_ends_again(tmp_path, outcome, keys):
    record_ending(config_in(tmp_path), outcome, "its reason")
    member = Membership(config_in(tmp_path, *keys), "producer")
    member.check_not_over()
    record_ending(config_in(tmp_path), outcome, "its reason")
    with pytest.raises(RunOver, match="its reason"):
        member.check_not_over()


@pytest.mark.parametrize("resumed", [False, True])
async def test_an_earlier_failure_is_announced_only_until_the_run_is_resumed(tmp_path, caplog, resumed):
    record_ending(config := config_in(tmp_path), "failed", "its reason")
    member = Membership(config, "learner")
    if resumed:
        open_run(config)
    with caplog.at_level("INFO", "gvm_stream.stream.protocol.waiting"):
        AllocatorWait(config.stream, member, 300).announce()
    assert "waiting for the allocator" in caplog.text
    assert ("has failed: its reason" in caplog.text) != resumed


@pytest.mark.parametrize("launcher", ["variable", "torchrun"])
def test_a_restart_continues_the_wait_until_the_allocator_has_answered(tmp_path, monkeypatch, launcher):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    monkeypatch.setenv(*(("RANK", "0") if launcher == "torchrun" else (DEADLINE_FILE, str(tmp_path / "deadline"))))
    monkeypatch.setenv("TORCHELASTIC_RESTART_COUNT", "0")
    Deadline.of_process().begin(0)
    monkeypatch.setenv("TORCHELASTIC_RESTART_COUNT", "1")
    assert Deadline.of_process().begin(300) <= 0
    Deadline.of_process().clear()
    assert Deadline.of_process().begin(300) == 300


async def test_a_peer_outwaits_its_limit_while_the_allocator_prepares_prompts():
    stream, prepared = local_stream(silence_s=0.1), threading.Event()
    async with (
        listening(stream.address, "stream.address", stream=stream, server="allocator", count=print) as socket,
        trio.open_nursery() as nursery,
    ):
        nursery.start_soon((lobby := Lobby(socket)).during, prepared.wait)
        try:
            with trio.move_on_after(3):
                async with open_link(stream, role="producer", name="p", shared_config={}, timeout_s=2):
                    pytest.fail("nobody has admitted it")
        finally:
            prepared.set()
    assert [hello.name for hello in lobby.hellos.values()] == ["p"]
