"""Rollouts that start within a worked solution."""

from __future__ import annotations

from typing import Any

import msgspec
import numpy as np
import pytest

from gvm_stream.broker.dispatch.dispatcher import Dispatcher
from gvm_stream.broker.peers.leases import Peer
from gvm_stream.broker.storage.journal import Asked, decode_entry, encode_entry
from gvm_stream.broker.storage.spool import Changes, Saved
from gvm_stream.config import Config, DataSection, ModelSection
from gvm_stream.methods import load_methods
from gvm_stream.stream.metrics import Metrics
from gvm_stream.stream.protocol import messages as m
from tests.support.plain import plain_settings
from tests.support.scripted_peers import config, done, prompt_set, rollout_of

SOLUTION = np.arange(100, 140, dtype="<i4").tobytes()


PROMPT_IDS, SOLUTION_IDS = np.arange(5, dtype=np.int32), np.frombuffer(SOLUTION, "<i4")


def lengths(step: int, room: int = 100) -> list[int]:
    data = DataSection(train="-", solution_column="solution", solution_starts=4, max_prompt_tokens=room)
    method = load_methods(plain_settings(Config, model=ModelSection(path="-"), data=data), "none").prompts
    return [method.drawn_length(step, group, PROMPT_IDS, SOLUTION_IDS) for group in range(3000)]


@pytest.mark.parametrize(("step", "most"), [(0, 20), (2, 10), (4, 0), (9, 0)])
def test_every_length_up_to_a_falling_bound_is_drawn_equally_often(step: int, most: int) -> None:
    found = lengths(step)
    assert set(found) == set(range(most + 1))
    assert np.mean(found) == pytest.approx(most / 2, abs=0.5)


def test_the_part_fits_into_the_room_of_the_prompt() -> None:
    assert set(lengths(0, room=8)) == {0, 1, 2, 3}


@pytest.mark.parametrize(
    ("keys", "found"),
    [
        ({"solution_starts": 5}, "solution_starts = 5"),
        ({"solution_after_failure": True}, "solution_after_failure = true"),
    ],
)
def test_starts_need_a_column_with_solutions(keys: dict[str, Any], found: str) -> None:
    with pytest.raises(ValueError, match=rf"data\.{found} needs data\.solution_column, the column with the solutions"):
        plain_settings(Config, model=ModelSection(path="-"), data=DataSection(train="-", **keys))


class Allocator:
    """One prompt at a time with a solution of 40 tokens, sampled by one producer and settled batch by batch."""

    def __init__(self, **keys: Any) -> None:
        data = DataSection(train="train.jsonl", solution_column="solution", **keys)
        self.config = msgspec.structs.replace(config(steps=99, per_step=1), data=data)
        train = tuple(msgspec.structs.replace(prompt, solution=SOLUTION) for prompt in prompt_set(1).train)
        self.prompts = msgspec.structs.replace(prompt_set(1), train=train, heldout=())
        self.saved = Saved(snapshot=None, journal=[])
        self.begin()
        self.dispatcher.published(0, 0)

    def begin(self) -> None:
        """Start, or start again after a kill, from what is on disk alone."""
        self.dispatcher = Dispatcher(self.config, self.prompts, Metrics("allocator"), durable=True)
        self.dispatcher.restore(self.saved, self.prompts, self.config)

    def commit(self, *, snapshot: bool = False) -> None:
        changes = self.dispatcher.take_changes(snapshot=snapshot)
        assert changes is not None
        if changes.snapshot is None:
            self.saved.journal.extend(changes.journal)
        else:  # the snapshot includes the entries before it
            self.saved = Saved(snapshot=changes.snapshot, journal=[])

    def orders(self, step: int) -> list[m.WorkOrder]:
        self.peer = Peer(b"p", "producer", "p", 1, last_seen_at=0.0, joined_at=0.0, slots=9, version=step)
        return [order for _, work in self.dispatcher.dispatch([self.peer], 0.0) for order in work.orders]

    def visit(self, step: int, *rewards: float) -> int:
        """Return after how many tokens of the solution the rollouts of this batch started."""
        orders = self.orders(step)
        assert len({order.prompt_tokens for order in orders}) == 1
        self.dispatcher.receive(
            self.peer,
            [rollout_of(o, reward=r, version=step) for o, r in zip(orders, rewards, strict=True)],
            1.0,
            stopping=False,
        )
        batch = self.dispatcher.batch(step)
        assert batch is not None
        assert batch.groups[0].prompt_tokens == orders[0].prompt_tokens
        self.dispatcher.commit(done(batch, step + 1), 1.0)
        return len(orders[0].prompt_tokens) // 4 - 2


FAILED, MIXED = (0.0, 0.0, 0.0), (1.0, 0.0, 0.0)


def test_only_a_prompt_that_never_succeeded_by_itself_starts_within_its_solution() -> None:
    allocator = Allocator(solution_after_failure=True)
    rewards = [FAILED, MIXED, MIXED, MIXED, MIXED, MIXED, MIXED, FAILED, FAILED]
    assert [allocator.visit(step, *given) for step, given in enumerate(rewards)] == [0, 20, 10, 5, 2, 1, 0, 0, 0]


def test_the_part_is_halved_after_a_success_and_doubled_after_a_failure() -> None:
    allocator = Allocator(solution_after_failure=True)
    rewards = [FAILED, MIXED, MIXED, FAILED, MIXED, MIXED, MIXED, MIXED, FAILED, FAILED, FAILED]
    assert [allocator.visit(step, *given) for step, given in enumerate(rewards)] == [0, 20, 10, 5, 10, 5, 2, 1, 0, 1, 2]


def test_successes_with_a_given_part_do_not_count_for_the_prompt() -> None:
    allocator = Allocator(solution_after_failure=True)
    state = allocator.dispatcher.state.allocator
    allocator.visit(0, *FAILED)
    before = state.estimates.posterior(np.array([0]), 1).mean().item()
    allocator.visit(1, 1.0, 1.0, 1.0)
    assert state.evidence("train-1") == (0, 3)
    assert state.estimates.posterior(np.array([0]), 1).mean().item() == pytest.approx(before)
    assert state.estimates.groups(np.array([0])).item() == 2


@pytest.mark.parametrize("snapshot", [False, True])
@pytest.mark.parametrize("keys", [{"solution_after_failure": True}, {"solution_starts": 6}])
def test_after_a_kill_the_same_parts_are_given(keys: dict[str, Any], snapshot: bool) -> None:
    killed, spared = Allocator(**keys), Allocator(**keys)
    lengths = []
    for step, rewards in enumerate([FAILED, MIXED, FAILED, MIXED, MIXED, FAILED]):
        killed.commit(snapshot=snapshot and step == 2)
        killed.begin()
        lengths.append((killed.visit(step, *rewards), spared.visit(step, *rewards)))
    assert all(one == other for one, other in lengths)
    assert len({length for length, _ in lengths}) > 2
    killed.commit()
    killed.begin()
    ours, theirs = killed.dispatcher.state.state_dict(), spared.dispatcher.state.state_dict()
    assert ours["starts"] == theirs["starts"]
    assert ours["allocator"]["estimates"] == theirs["allocator"]["estimates"]


def test_a_group_under_way_keeps_its_start_after_a_kill() -> None:
    allocator = Allocator(solution_after_failure=True)
    allocator.visit(0, *FAILED)
    before = allocator.orders(1)
    allocator.commit()
    allocator.begin()
    work = [allocator.dispatcher.state.allocator.ledger.item(order.rollout_id) for order in before]
    assert [allocator.dispatcher._outgoing.order(item) for item in work if item is not None] == before
    assert len(before[0].prompt_tokens) // 4 == 2 + 20


def test_a_journal_of_an_older_version_draws_the_lengths_it_had() -> None:
    allocator = Allocator(solution_starts=9)
    (first, *_) = allocator.orders(0)
    journal = [decode_entry(entry) for entry in (allocator.dispatcher.take_changes() or Changes()).journal]
    older = [msgspec.structs.replace(e, choices=()) if isinstance(e, Asked) else e for e in journal]
    assert older != journal
    allocator.saved = Saved(snapshot=None, journal=[encode_entry(entry) for entry in older])
    allocator.begin()
    item = allocator.dispatcher.state.allocator.ledger.item(first.rollout_id)
    assert item is not None
    assert allocator.dispatcher._outgoing.order(item) == first
