from __future__ import annotations

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.stateful import Bundle, RuleBasedStateMachine, invariant, multiple, rule, run_state_machine_as_test

from gvm_stream.allocator import Cancelled, Disposition, Failed, Reception, Scored, Unscorable, WorkItem
from gvm_stream.allocator.account import TokenAccount
from gvm_stream.allocator.ledger import Ledger, Receipt
from gvm_stream.allocator.types import Expired, Outcome
from tests.support.effort import effort


def issue(ledger: Ledger) -> WorkItem:
    return ledger.issue(group=0, prompt="train-1", index=0, step=0, min_version=0, reason="test")


tokens = st.integers(0, 50)
outcomes: st.SearchStrategy[Outcome] = st.one_of(
    st.builds(Scored, reward=st.just(1.0), tokens=tokens, seconds=st.just(1.0), oldest_version=st.just(0)),
    st.builds(Unscorable, reason=st.just("no verdict"), tokens=tokens, seconds=st.just(1.0)),
    st.builds(Cancelled, reason=st.just("stop"), tokens=tokens),
    st.builds(Failed, reason=st.just("error"), tokens=tokens),
    st.builds(Expired, reason=st.just("dead"), tokens=tokens),
)


class Reports(RuleBasedStateMachine):
    """Attempts are issued and reported in any order, twice, late, or without ever having been issued."""

    items = Bundle("items")

    def __init__(self) -> None:
        super().__init__()
        self.ledger = Ledger()
        self.latest: dict[int, WorkItem] = {}
        self.ended: dict[tuple[int, int], Outcome] = {}
        self.spent: dict[tuple[int, int], int] = {}
        """Tokens of every attempt, as far as anybody has ever honestly said."""
        self.counted = 0

    @rule(target=items)
    def issue(self) -> WorkItem:
        item = issue(self.ledger)
        assert item.rollout_id not in self.latest
        self.latest[item.rollout_id] = item
        return item

    @rule(target=items, item=items)
    def try_again(self, item: WorkItem) -> object:
        latest = self.latest[item.rollout_id]
        if (latest.rollout_id, latest.attempt) not in self.ended:
            with pytest.raises(ValueError, match="still running"):
                self.ledger.reissue(latest)
            return multiple()
        again = self.latest[item.rollout_id] = self.ledger.reissue(latest)
        assert (again.rollout_id, again.attempt) == (latest.rollout_id, latest.attempt + 1)
        return again

    @rule(item=items, outcome=outcomes)
    def report(self, item: WorkItem, outcome: Outcome) -> None:
        attempt = (item.rollout_id, item.attempt)
        settlement = self.ledger.finish(*attempt, outcome)
        self.counted += settlement.tokens
        before = self.ended.get(attempt)
        if before is None:
            assert settlement == Receipt(Reception.ACCEPTED, item, outcome.tokens)
            self.ended[attempt], self.spent[attempt] = outcome, outcome.tokens
            return
        assert (settlement.reception, settlement.item) == (Reception.DUPLICATE, None)
        if isinstance(before, Expired):
            # Its owner reports after all: once, so a second time adds nothing.
            self.spent[attempt] = max(self.spent[attempt], outcome.tokens)
            self.ended[attempt] = outcome if not isinstance(outcome, Expired) else Failed(reason="late")

    @rule(outcome=outcomes, ahead=st.integers(0, 3))
    def report_what_was_never_issued(self, outcome: Outcome, ahead: int) -> None:
        assert self.ledger.finish(len(self.latest) + 1 + ahead, 0, outcome) == Receipt(Reception.UNKNOWN, None, 0)
        assert self.ledger.finish(-1 - ahead, 0, outcome) == Receipt(Reception.UNKNOWN, None, 0)

    @rule(item=items, outcome=outcomes)
    def report_an_attempt_of_the_future(self, item: WorkItem, outcome: Outcome) -> None:
        attempt = self.latest[item.rollout_id].attempt + 1
        assert self.ledger.finish(item.rollout_id, attempt, outcome) == Receipt(Reception.DUPLICATE, None, 0)

    @invariant()
    def conserved(self) -> None:
        ledger = self.ledger
        assert ledger.conserved()
        assert ledger.issued == sum(item.attempt + 1 for item in self.latest.values())
        assert sum(ledger.ended.values()) == len(self.ended)
        running = [item for item in self.latest.values() if (item.rollout_id, item.attempt) not in self.ended]
        assert sorted(item.rollout_id for item in ledger.running()) == [item.rollout_id for item in running]

    @invariant()
    def every_token_counts_once(self) -> None:
        assert self.counted == self.ledger.tokens == sum(self.spent.values())


def test_attempts_and_tokens_are_conserved_whatever_is_reported_when() -> None:
    run_state_machine_as_test(Reports, settings=settings(max_examples=effort(15, 60), stateful_step_count=30))


def test_a_second_attempt_is_not_ended_by_the_report_of_the_first() -> None:
    ledger = Ledger()
    first = issue(ledger)
    ledger.finish(first.rollout_id, 0, Expired(reason="silent", tokens=7))
    second = ledger.reissue(first)
    late = Scored(reward=1.0, tokens=30, seconds=1.0, oldest_version=0)
    assert ledger.finish(first.rollout_id, 0, late) == Receipt(Reception.DUPLICATE, None, 23)
    assert ledger.finish(first.rollout_id, 0, late) == Receipt(Reception.DUPLICATE, None, 0)
    assert ledger.running() == [second]
    assert ledger.finish(first.rollout_id, 1, late) == Receipt(Reception.ACCEPTED, second, 30)
    assert (ledger.issued, ledger.num_running, ledger.duplicates) == (2, 0, 2)


def test_two_ledgers_of_opposite_stride_share_no_identity() -> None:
    up, down = Ledger(), Ledger(stride=-1)
    assert [issue(up).rollout_id for _ in range(3)] == [1, 2, 3]
    assert [issue(down).rollout_id for _ in range(3)] == [-1, -2, -3]
    end = Failed(reason="error")
    assert down.finish(1, 0, end).reception is Reception.UNKNOWN
    assert down.finish(-4, 0, end).reception is Reception.UNKNOWN
    assert down.finish(-3, 0, end).reception is Reception.ACCEPTED
    assert up.finish(0, 0, end).reception is down.finish(0, 0, end).reception is Reception.UNKNOWN


Move = tuple[str, Disposition, Disposition, int]
fates = st.sampled_from(Disposition)


@given(st.lists(st.tuples(st.sampled_from(["add", "extend", "move"]), fates, fates, st.integers(-3, 30)), max_size=40))
def test_dispositions_add_up_to_what_was_generated(moves: list[Move]) -> None:
    account, generated, rollouts = TokenAccount(), 0, 0
    for action, source, target, n in moves:
        before = (account.tokens.copy(), account.rollouts.copy())
        if action == "extend":
            account.extend(target, abs(n))
            generated += abs(n)
        elif action == "add" and n >= 0:
            account.add(target, n)
            generated, rollouts = generated + n, rollouts + 1
        elif action == "add":
            with pytest.raises(ValueError, match="cannot have"):
                account.add(target, n)
            assert (account.tokens, account.rollouts) == before
        elif account.rollouts[source] >= 1 and 0 <= n <= account.tokens[source]:
            account.move(source, target, n)
        else:
            with pytest.raises(ValueError, match="cannot move"):
                account.move(source, target, n)
            assert (account.tokens, account.rollouts) == before
        assert account.generated == generated == sum(account.tokens.values())
        assert sum(account.rollouts.values()) == rollouts
        assert min((*account.tokens.values(), *account.rollouts.values()), default=0) >= 0


def test_a_loaded_account_is_the_saved_one_until_what_is_pending_is_written_off() -> None:
    account = TokenAccount()
    account.add(Disposition.PENDING, 10)
    account.add(Disposition.PENDING, 5)
    account.add(Disposition.CANCELLED, 1)
    account.move(Disposition.PENDING, Disposition.TRAINED, 5)
    loaded = TokenAccount()
    loaded.load_state_dict(account.state_dict())
    assert (loaded.table(), loaded.rollouts) == (account.table(), account.rollouts)
    loaded.close()
    assert loaded.table() == {**account.table(), "pending": 0, "cancelled": 11}
    assert loaded.rollouts == {Disposition.TRAINED: 1, Disposition.CANCELLED: 2}


def test_a_loaded_ledger_continues_where_the_saved_one_was() -> None:
    ledger = Ledger()
    first, second, third = (issue(ledger) for _ in range(3))
    ledger.finish(first.rollout_id, 0, Expired(reason="silent", tokens=7))
    ledger.finish(second.rollout_id, 0, Cancelled(reason="stop", tokens=2))
    ledger.finish(99, 0, Failed(reason="whose?"))
    loaded = Ledger()
    loaded.load_state_dict(msgspec.msgpack.decode(msgspec.msgpack.encode(ledger.state_dict())))
    assert loaded.state_dict() == ledger.state_dict()
    assert loaded.conserved()
    assert loaded.running() == [third]
    assert (loaded.item(third.rollout_id).attempt, loaded.item(first.rollout_id)) == (0, None)
    assert (loaded.item(third.rollout_id), loaded.item(first.rollout_id), loaded.tokens) == (third, None, 9)
    assert loaded.finish(first.rollout_id, 0, Failed(reason="late", tokens=9)) == Receipt(Reception.DUPLICATE, None, 2)
    assert issue(loaded).rollout_id == 4


def test_only_so_many_expired_attempts_are_remembered(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gvm_stream.allocator.ledger.MAX_EXPIRED", 2)
    ledger = Ledger()
    items = [issue(ledger) for _ in range(3)]
    for item in items:
        ledger.finish(item.rollout_id, 0, Expired(reason="silent", tokens=5))
    late = [ledger.finish(item.rollout_id, 0, Cancelled(reason="late", tokens=8)).tokens for item in items]
    assert late == [0, 3, 3]
