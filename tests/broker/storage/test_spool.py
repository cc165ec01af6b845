"""What a spool keeps, and for how long."""

from __future__ import annotations

import contextlib
import errno
import os
import tempfile
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule, run_state_machine_as_test

from gvm_stream.broker.storage.payload_files import PayloadBytes
from gvm_stream.broker.storage.spool import Changes, MemorySpool, Spool
from gvm_stream.broker.storage.sqlite_spool import SqliteSpool
from tests.support.effort import effort
from tests.support.spools import MIB, commit, opened, payloads_of, turn, turns_in


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "spool.sqlite"


@pytest.fixture(params=["sqlite", "memory"])
def spool(request: pytest.FixtureRequest, path: Path) -> Iterator[Spool]:
    with contextlib.closing(SqliteSpool(path) if request.param == "sqlite" else MemorySpool()) as spool:
        yield spool


def disk_use(path: Path) -> int:
    return path.stat().st_size + sum(file.stat().st_size for file in payloads_of(path).iterdir())


def test_payloads_and_batches_are_kept(spool: Spool) -> None:
    commit(spool, Changes(rollouts={0: {1: b"one"}, 1: {2: b"two"}}), Changes(committed=[(0, b"batch")]))
    commit(spool, Changes(rollouts={0: {3: b"three"}}))
    assert (spool.rollouts(0), spool.rollouts(1), spool.rollouts(2)) == ({1: b"one", 3: b"three"}, {2: b"two"}, {})
    assert (spool.batch(0), spool.batch(1)) == (b"batch", None)


def test_an_empty_spool_has_nothing(spool: Spool) -> None:
    commit(spool)
    saved = spool.load()
    assert (saved.snapshot, saved.journal, spool.rollouts(0), spool.batch(0)) == (None, [], {}, None)


def test_a_covered_batch_goes_with_its_rollouts_and_no_others(spool: Spool) -> None:
    commit(
        spool,
        Changes(rollouts={step: {step: b"%d" % step} for step in range(4)}),
        Changes(committed=[(0, b"first"), (1, b"second"), (2, b"third")]),
    )
    commit(spool, Changes(oldest_checkpoint_step=2), Changes(oldest_checkpoint_step=1))
    assert [spool.rollouts(step) for step in range(4)] == [{}, {}, {2: b"2"}, {3: b"3"}]
    assert (spool.batch(0), spool.batch(1), spool.batch(2)) == (None, None, b"third")


def test_what_comes_and_goes_in_one_commit_leaves_nothing(spool: Spool) -> None:
    commit(spool, Changes(rollouts={0: {1: b"old"}}))
    commit(
        spool,
        Changes(rollouts={0: {2: b"new"}, 1: {3: b"unused"}}),
        Changes(committed=[(0, b"batch")]),
        Changes(forget=[(1, 3)], oldest_checkpoint_step=1),
    )
    assert (spool.rollouts(0), spool.rollouts(1), spool.batch(0)) == ({}, {}, None)


def test_payloads_that_have_just_come_are_at_hand(spool: Spool) -> None:
    spool.prepare([Changes(rollouts={0: {1: b"one", 2: b"two", 3: b"unused"}}), Changes(forget=[(0, 3)])])
    assert spool.at_hand(0, [2, 1]) == {1: b"one", 2: b"two"}


def test_what_is_not_at_hand_is_on_the_disk(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gvm_stream.broker.storage.sqlite_spool._RECENT_BYTES", 10)
    with opened(path) as spool:
        for step in range(3):
            commit(spool, Changes(rollouts={step: {step: b"%04d" % step}}))
            assert spool._recent.nbytes <= 10
        assert spool.at_hand(0, [0]) == {0: b"0000"}  # the first batch is asked for first, so it stays longest
        assert spool.at_hand(0, [0]) is None  # each is asked for once
        assert spool.at_hand(2, [2]) is None
        commit(spool, Changes(rollouts={2: {9: b"9999"}}))
        assert spool.at_hand(2, [2, 9]) is None  # one of them is not enough
        assert [spool.rollouts(step) for step in range(3)] == [{0: b"0000"}, {1: b"0001"}, {2: b"0002", 9: b"9999"}]


def test_a_snapshot_replaces_the_journal_of_its_turn_and_all_before_it(path: Path) -> None:
    with opened(path) as spool:
        commit(spool, Changes(journal=[b"1"], rollouts={5: {1: b"stays"}}))
        commit(
            spool,
            Changes(journal=[b"2"], snapshot=b"of 2"),
            Changes(journal=[b"3", b"4"], snapshot=b"of 4"),
            Changes(journal=[b"5", b"6"]),
        )
        commit(spool, Changes(journal=[b"7"]))
    with opened(path) as spool:
        saved = spool.load()
        assert (saved.snapshot, saved.journal, spool.rollouts(5)) == (b"of 4", [b"5", b"6", b"7"], {1: b"stays"})


def test_the_journal_continues_after_a_snapshot_that_left_nothing_of_it(path: Path) -> None:
    with opened(path) as spool:
        commit(spool, Changes(journal=[b"1"]), Changes(snapshot=b"of 1"))
    with opened(path) as spool:
        commit(spool, Changes(journal=[b"2"]))
    with opened(path) as spool:
        assert (spool.load().snapshot, spool.load().journal) == (b"of 1", [b"2"])


def test_size_falls_with_what_is_covered(spool: Spool) -> None:
    empty = spool.size()
    commit(spool, *(turn(number) for number in range(10)))
    full = spool.size()
    assert full - empty >= 10 * 100_000
    commit(spool, Changes(oldest_checkpoint_step=9))
    assert spool.size() - empty < 0.2 * (full - empty)


def test_the_database_uses_freed_room_again(path: Path) -> None:
    sizes = []
    for start in range(0, 50, 10):
        with opened(path) as spool:
            commit(spool, *(turn(number) for number in range(start, start + 10)))
            commit(spool, Changes(oldest_checkpoint_step=start + 10, snapshot=b""))
        sizes.append(disk_use(path))
    assert sizes[-1] < 1.2 * sizes[0]


def test_files_of_payloads_are_written_again_when_nothing_in_them_is_needed(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gvm_stream.broker.storage.payload_files.FILE_BYTES", 3 * MIB)
    with opened(path) as spool:
        for number in range(40):
            commit(spool, turn(number, MIB))
            commit(spool, Changes(oldest_checkpoint_step=number - 3))
            assert disk_use(path) < 12 * MIB
        assert turns_in(spool, first=36) == 40
    with opened(path) as spool:
        commit(spool, turn(40, MIB))
        assert turns_in(spool, first=36) == 41


def test_a_file_system_without_direct_writes_will_do(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    whole, refused = os.open, []

    def without_direct(name: str | Path, flags: int, mode: int = 0o777) -> int:
        if flags & os.O_DIRECT:
            refused.append(name)
            raise OSError(errno.EINVAL, "Invalid argument")
        return whole(name, flags, mode)

    with opened(path) as spool:
        monkeypatch.setattr(os, "open", without_direct)
        commit(spool, turn(0), turn(1))
        commit(spool, turn(2))
        assert turns_in(spool) == 3
    assert len(refused) == 1


def test_what_a_commit_that_did_not_end_has_left_is_gone_with_the_next_process(path: Path) -> None:
    folder = payloads_of(path)
    with opened(path) as spool:
        commit(spool, turn(0))
    (folder / "00000007").write_bytes(b"of a commit that did not end")
    with opened(path) as spool:
        assert [file.name for file in folder.iterdir()] == ["00000001"]
        commit(spool, turn(1))
        assert sorted(file.name for file in folder.iterdir()) == ["00000001", "00000002"]
        assert turns_in(spool) == 2


def test_the_log_beside_the_file_stays_small(path: Path) -> None:
    log = path.with_name(f"{path.name}-wal")

    def settled(numbers: Sequence[int]) -> list[Changes]:
        return [Changes(committed=[(number, bytes(MIB // 2))]) for number in numbers]

    with opened(path) as spool:
        for number in range(64):
            commit(spool, *settled([number]))
            assert log.stat().st_size < 5 * MIB
        commit(spool, *settled(range(64, 96)))
        commit(spool, *settled([96]))
        commit(spool, *settled([97]))
        assert log.stat().st_size < 5 * MIB


def test_commits_are_written_from_any_thread(spool: Spool) -> None:
    for number in range(3):
        prepared = spool.prepare([turn(number)])
        with ThreadPoolExecutor(1) as thread:
            thread.submit(spool.write, prepared).result()
            assert len(thread.submit(spool.rollouts, number).result()) == 1


class Model(RuleBasedStateMachine):
    """Turns put together at random, committed in groups, and a plain picture of what must be there."""

    durable = True

    def __init__(self) -> None:
        super().__init__()
        self.folder = tempfile.TemporaryDirectory() if self.durable else None
        self.spool: Spool = self.open()
        self.turn, self.turns = Changes(), list[Changes]()
        self.works = self.steps = self.oldest_checkpoint_step = self.entries = 0
        self.journal: list[bytes] = []
        self.snapshot: bytes | None = None
        self.payloads: dict[int, dict[int, PayloadBytes]] = {}
        self.forgotten = set[int]()
        self.batches: dict[int, bytes] = {}

    def open(self) -> Spool:
        return SqliteSpool(Path(self.folder.name) / "spool") if self.folder else MemorySpool()

    @rule()
    def note(self) -> None:
        self.entries += 1
        self.turn.journal.append(b"%d" % self.entries)

    @rule(payload=st.binary(max_size=20) | st.just(bytes(50_000)), ahead=st.integers(0, 3))
    def store(self, payload: bytes, ahead: int) -> None:
        self.works += 1
        self.turn.rollouts.setdefault(self.steps + ahead, {})[self.works] = memoryview(payload)

    @rule()
    def train(self) -> None:
        self.turn.committed.append((self.steps, b"batch %d" % self.steps))
        self.steps += 1

    @rule(data=st.data())
    def forget(self, data: st.DataObject) -> None:
        step = data.draw(st.integers(self.oldest_checkpoint_step, self.steps + 3))
        known = [*self.payloads.get(step, {}), *self.turn.rollouts.get(step, {}), 0]
        self.turn.forget.append((step, data.draw(st.sampled_from(known))))

    @rule(data=st.data())
    def cover(self, data: st.DataObject) -> None:
        self.turn.oldest_checkpoint_step = data.draw(st.integers(0, self.steps))

    @rule()
    def take_snapshot(self) -> None:
        self.turn.snapshot = b"after %d" % self.entries

    @rule()
    def end_turn(self) -> None:
        turn, self.turn = self.turn, Changes()
        self.turns.append(turn)
        self.journal += turn.journal
        for step, payloads in turn.rollouts.items():
            self.payloads.setdefault(step, {}).update(payloads)
        self.forgotten |= {work for _, work in turn.forget}
        self.batches |= dict(turn.committed)
        self.oldest_checkpoint_step = max(self.oldest_checkpoint_step, turn.oldest_checkpoint_step)
        for found in (self.payloads, self.batches):
            for step in [step for step in found if step < turn.oldest_checkpoint_step]:
                del found[step]
        if turn.snapshot is not None:
            self.snapshot, self.journal = turn.snapshot, []

    @rule()
    def commit(self) -> None:
        commit(self.spool, *self.turns)
        self.turns = []

    @precondition(lambda self: self.folder is not None)
    @rule()
    def open_again(self) -> None:
        self.commit()
        self.spool.close()
        self.spool = self.open()

    @precondition(lambda self: not self.turns)
    @invariant()
    def is_as_modelled(self) -> None:
        saved = self.spool.load()
        assert (saved.snapshot, saved.journal) == ((self.snapshot, self.journal) if self.folder else (None, []))
        for step in range(self.steps + 4):
            payloads, found = self.payloads.get(step, {}), self.spool.rollouts(step)
            needed = {work: payload for work, payload in payloads.items() if work not in self.forgotten}
            assert needed.items() <= found.items() <= payloads.items()
            assert self.spool.at_hand(step, list(needed)) in (None, needed) or not self.folder
            assert self.spool.batch(step) == self.batches.get(step)
        if not self.folder:
            kept = (p for payloads in self.payloads.values() for w, p in payloads.items() if w not in self.forgotten)
            assert self.spool.size() == sum(map(len, kept))

    def teardown(self) -> None:
        self.spool.close()
        if self.folder:
            self.folder.cleanup()


class MemoryModel(Model):
    durable = False


@pytest.mark.parametrize("model", [Model, MemoryModel])
def test_any_sequence_of_turns_leaves_what_a_simple_model_of_it_has(model: type[Model]) -> None:
    run_state_machine_as_test(model, settings=settings(max_examples=effort(7, 30), stateful_step_count=40))


def test_payloads_stored_under_a_later_batch_are_found_in_memory_and_after_a_restart(path: Path) -> None:
    with opened(path) as spool:
        commit(spool, Changes(rollouts={1: {1: b"due"}, 3: {2: b"early"}, 4: {3: b"other"}}))
        assert spool.at_hand(1, [1, 2]) == {1: b"due", 2: b"early"}
    with opened(path) as spool:
        assert spool.rollouts(1, [1, 2]) == {1: b"due", 2: b"early"}
