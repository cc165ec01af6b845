"""The state of a run is a function of its journal: whatever the policy, a replay ends where the run does."""

from __future__ import annotations

import random
from typing import Any

import msgspec
import pytest

from gvm_stream.allocator.types import Disposition
from gvm_stream.broker.resume.recovery import initial_state, recover
from gvm_stream.broker.run_state import RunState
from gvm_stream.broker.storage.journal import Trained, WeightsPublished, decode_entry
from gvm_stream.config import Config
from gvm_stream.stream.protocol import messages as m
from gvm_stream.stream.protocol.messages import StepDone, ToAllocator
from tests.support.allocator_world import NAMES, PLANS, has_target
from tests.support.scripted_peers import Learner, Producer, Stage, config, done, prompt_set, ready

CHANCES: dict[str, Any] = {
    "shadow_uniform": 0.3,
    "learn_prior": True,
    "change_point": 0.1,
    "retire_alpha": 0.5,
    "dead_below": 0.3,
}


@pytest.fixture
def whole_journal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gvm_stream.broker.storage.snapshots.SnapshotSchedule.is_due", False)


def fresh(config: Config) -> RunState:
    return initial_state(config, prompt_set())


def encoded(state: RunState) -> bytes:
    return msgspec.msgpack.encode(state.state_dict())


def torment(stage: Stage, chance: random.Random) -> None:
    """One thing happens."""
    busy = [peer for peer in stage.peers.values() if isinstance(peer, Producer) and peer.orders]
    if busy:
        chance.choice(busy).finish(chance.choice(["scored"] * 6 + ["failed", "unscorable"]), tokens=chance.randrange(9))
    if chance.random() < 0.05 and busy:
        victim = chance.choice(busy)
        victim.gone = victim.silent = True
        del stage.peers[victim.identity]
        Producer(stage, victim.name, victim.epoch + 1, slots=4)
    stage.now += 0.1


@pytest.mark.parametrize("plan", PLANS, ids=NAMES)
@pytest.mark.usefixtures("whole_journal")
def test_a_replay_is_where_the_run_is_at_every_moment(plan: dict[str, Any]) -> None:
    chance = random.Random(7)
    chances = CHANCES | (
        {"change_point": 3.0, "estimates": "learned"} if plan["policy"] in ("adaptive", "elimination") else {}
    )
    chances |= {"rounds_ahead": int(not has_target(plan))}
    made = config(steps=4, every=2, **plan, **chances, rollouts_per_prompt=4, max_rollouts=6, max_lag=2)
    stage = Stage(made)
    Learner(stage)
    for name in ("p", "q"):
        Producer(stage, name, slots=5)
    replayed, applied = fresh(made), 0
    for moment in range(500):
        torment(stage, chance)
        stage.deliver()
        journal = stage.disk.load().journal
        for entry in journal[applied:]:
            replayed.apply(decode_entry(entry))
        applied = len(journal)
        if moment % 10 == 0:
            assert encoded(replayed) == encoded(stage.broker.dispatcher.state)
        if moment % 25 == 0:  # from here on, another one that has been saved and loaded
            state = encoded(replayed)
            replayed = fresh(made)
            recover(replayed, state, [])
            assert encoded(replayed) == state
        if stage.broker.stopping:
            break
    assert applied > 50
    assert encoded(replayed) == encoded(stage.broker.dispatcher.state)
    assert stage.report()["outcome"] == "finished"


@pytest.mark.usefixtures("whole_journal")
def test_a_journal_alone_and_a_snapshot_with_the_rest_lead_to_the_same_state() -> None:
    stage, learner, _ = ready(config(steps=4, policy="neyman"), p=4)
    stage.play(lambda: len(learner.model) == 2)
    stage.commit()
    journal = stage.disk.load().journal
    for cut in range(0, len(journal), 3):
        before, after = fresh(stage.config), fresh(stage.config)
        recover(before, None, journal[:cut])
        recover(after, encoded(before), journal[cut:])
        assert encoded(after) == encoded(stage.broker.dispatcher.state)


@pytest.mark.usefixtures("whole_journal")
def test_a_state_of_before_pass_at_k_and_entropy_were_kept_continues() -> None:
    """Its evaluation is half done: of the rewards so far nobody knows which prompts they are of."""
    stage, _, _ = ready(config(steps=2), p=2)
    rounds = stage.broker.dispatcher.state.evaluation
    stage.play(lambda: rounds.current is not None and rounds.current.step == 2 and len(rounds.current.rewards) == 2)
    stage.commit()
    old, cut = stage.broker.dispatcher.state.state_dict(), len(stage.disk.load().journal)
    del old["evaluation"]["rounds"][0]["prompts"], old["record"]["collapsed"]
    for row in old["record"]["evaluations"]:
        del row["pass_at_k"], row["pass_at_k_errors"], row["reward_standard_error"]
    stage.play()
    state = fresh(stage.config)
    recover(state, msgspec.msgpack.encode(old), stage.disk.load().journal[cut:])
    expected = stage.broker.dispatcher.state.record
    assert [row.pass_at_k for row in expected.evaluations] == [{"1": 0.25}, {"1": 0.5}]
    assert state.record.evaluations == [
        msgspec.structs.replace(row, pass_at_k={}, pass_at_k_errors={}, reward_standard_error=None, changes={})
        for row in expected.evaluations
    ]
    assert state.record.steps == expected.steps


def test_a_collapse_of_entropy_is_reported_once_and_not_again_after_a_restart(caplog: pytest.LogCaptureFixture) -> None:
    stage, learner, _ = ready(config(steps=16), p=9)
    honest = learner.say

    def say(message: ToAllocator) -> None:
        if isinstance(message, StepDone):
            stats = msgspec.structs.replace(message.stats, entropy=0.5 if message.step < 6 else 0.01)
            message = msgspec.structs.replace(message, stats=stats)
        honest(message)

    learner.say = say  # type: ignore[method-assign]

    def warnings() -> list[str]:
        return [record.message for record in caplog.records if "entropy" in record.message]

    stage.play(lambda: len(learner.model) == 8)
    assert warnings() == []
    stage.play(lambda: len(learner.model) == 12)
    (warning,) = warnings()
    assert "has collapsed, from 0.5 to 0.01 nats per token" in warning
    assert "learner.entropy_bonus" in warning
    stage.restart()
    stage.wait(2)
    stage.play()
    assert stage.report()["steps"] == 16
    assert len(warnings()) == 1


def test_a_question_changes_nothing() -> None:
    stage, _, (producer,) = ready(config(policy="gvm_two_stage", options={"pilot": 2}), p=30)
    stage.deliver()
    while producer.orders:
        producer.finish()
        stage.receive(producer)
        stage.broker.advance(stage.now)
        state = stage.broker.dispatcher.state
        before = encoded(state)
        for version in range(-1, 3):
            state.can_issue(version)
        assert encoded(state) == before


def test_an_account_that_does_not_fit_changes_nothing() -> None:
    stage, learner, (producer,) = ready(config(steps=1), p=30)
    stage.deliver()
    learner.silent = True
    while producer.orders:
        producer.finish()
    stage.deliver()
    state, batch = stage.broker.dispatcher.state, stage.broker.dispatcher.batch(0)
    assert batch is not None
    right, before = done(batch, 1), encoded(state)
    works = right.fates["trained"]
    for fates in ({}, {"trained": works}, {**right.fates, "eaten": ()}, {**right.fates, "stale": works}):
        wrong = msgspec.structs.replace(right, fates=fates)
        with pytest.raises(ValueError, match=r"dispositions|Disposition"):
            state.apply_trained(Trained(wrong, 9.0))
        assert encoded(state) == before
    state.apply_trained(Trained(right, 9.0))
    assert (state.allocator.account.rollouts[Disposition.TRAINED], state.rollouts_trained) == (5, 6)


def test_the_lag_is_counted_in_batches_however_often_weights_were_published() -> None:
    state = fresh(config(max_lag=2))
    for step, version in enumerate([9, 9, 9, 10]):  # two batches are skipped
        state.record.step_done(done(m.Batch(step=step, groups=()), version), seconds=0, generated=0, rollouts=0)
    for version, step in ((4, 0), (5, 0), (9, 1), (10, 4), (11, 4)):  # announced late, and by restarted learners
        state.apply_published(WeightsPublished(version, step))
    assert [state.lag(version, 4) for version in (4, 5, 9, 10, 11)] == [4, 4, 1, 0, 0]
    assert state.lag(9, 0) == 0
