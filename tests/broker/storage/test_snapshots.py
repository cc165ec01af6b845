"""When the allocator saves its whole state."""

from contextlib import closing
from itertools import count
from types import SimpleNamespace

import msgspec
import pytest

from gvm_stream.allocator.types import Failed
from gvm_stream.broker.storage.snapshots import SnapshotSchedule
from gvm_stream.broker.storage.spool import Changes
from gvm_stream.broker.storage.sqlite_spool import SqliteSpool, read_copy
from tests.support.desk import Desk, producer
from tests.support.scripted_peers import config, ready, rollout_of


def set_clock(monkeypatch, seconds_per_change):
    ticks = count(step=seconds_per_change)
    monkeypatch.setattr("gvm_stream.broker.dispatch.dispatcher.time", SimpleNamespace(thread_time=lambda: next(ticks)))
    monkeypatch.setattr("gvm_stream.broker.storage.decisions.time", SimpleNamespace(thread_time=lambda: 0.0))


def test_each_checkpoint_gets_one_snapshot_however_often_the_learner_names_it(monkeypatch):
    set_clock(monkeypatch, 0)
    stage, learner, _ = ready(config(steps=8), p=4)
    stage.play(lambda: len(learner.model) == 1)
    assert stage.disk.load().snapshot is None
    for step in (2, 4, 6):
        stage.play(lambda step=step: len(learner.model) == step + 1)
        learner.again()
        stage.deliver()
        assert msgspec.msgpack.decode(stage.disk.load().snapshot)["allocator"]["settled_steps"] == step


@pytest.mark.parametrize(("durable", "expected"), [(True, [15, 31, 47]), (False, [])])
def test_a_snapshot_comes_when_the_journal_would_take_a_second_to_replay(monkeypatch, durable, expected):
    set_clock(monkeypatch, 1 / 32)
    desk, peer, snapshots = Desk(config(max_attempts=99), durable=durable), producer(slots=1), []
    for turn in range(50):
        (order,) = desk.orders(peer)
        desk.tell(peer, msgspec.structs.replace(rollout_of(order), outcome=Failed(reason="?")))
        if desk.commit().snapshot is not None:
            snapshots.append(turn)
    assert snapshots == expected


def test_the_time_of_a_replay_counts_towards_the_next_snapshot(monkeypatch):
    set_clock(monkeypatch, 0)
    stage, learner, _ = ready(config(), p=4)
    stage.play(lambda: len(learner.model) == 1)
    set_clock(monkeypatch, 1)
    stage.restart()
    assert stage.broker.dispatcher.take_changes().snapshot


@pytest.mark.parametrize(("prompts", "seconds"), [(10, 1), (100_000, 1), (1_000_000, 31)])
def test_a_run_with_very_many_prompts_saves_them_more_rarely(prompts, seconds):
    schedule = SnapshotSchedule(prompts)
    schedule.replay_s = 0.99 * seconds
    assert not schedule.is_due
    schedule.replay_s = seconds
    assert schedule.is_due


def test_a_snapshot_in_several_rows_is_read_whole_and_replaced_whole(monkeypatch, tmp_path):
    monkeypatch.setattr("gvm_stream.broker.storage.sqlite_spool._PART_BYTES", 4)
    path = tmp_path / "spool.sqlite"
    for snapshot in (b"0123456789", b"abcde"):
        with closing(SqliteSpool(path)) as spool:
            spool.write(spool.prepare([Changes(snapshot=snapshot)]))
            spool.write(spool.prepare([Changes(journal=[b"later"])]))
            assert (spool.load().snapshot, spool.load().journal) == (snapshot, [b"later"])
        assert read_copy(path).snapshot == snapshot
