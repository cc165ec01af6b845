"""Runs that a budget or a target ends, with scripted peers."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from gvm_stream.allocator.account import TokenAccount
from gvm_stream.broker.dispatch.dispatcher import Dispatcher
from gvm_stream.broker.evaluation.heldout_rounds import EvalRound
from gvm_stream.broker.history.problems import reward_problem
from gvm_stream.broker.history.record import Record
from gvm_stream.broker.peers.leases import Peer
from gvm_stream.broker.stopping.budgets import Spent
from gvm_stream.config import EvalSection, RunSection
from gvm_stream.stream.metrics import Metrics
from gvm_stream.stream.protocol import messages as m
from gvm_stream.verify.reward.history import RewardHistory
from tests.support.plain import plain_settings
from tests.support.report_samples import report as report_of
from tests.support.scripted_peers import Learner, config, done, prompt_set, ready, rollout_of


def with_budget(every=0, max_lag=0, **run):
    """A batch has 2 of the 40 prompts and 18 tokens. Held-out accuracy is 0.25 at first, and 0.5 after training."""
    plain = config(steps=50, every=every, max_lag=max_lag)
    return replace(plain, run=replace(plain.run, **run))


@pytest.mark.parametrize(
    ("run", "steps"),
    [
        ({"max_generated_tokens": 54}, 3),
        ({"max_generated_tokens": 55}, 4),
        ({"epochs": 0.25}, 5),
        ({"epochs": 0.25, "max_generated_tokens": 1}, 1),
        ({"target_accuracy": 0.2, "every": 2}, 1),
    ],
)
def test_the_batch_that_uses_up_a_budget_is_the_last_and_is_evaluated(run, steps):
    stage, learner, _ = ready(with_budget(**run), p=30)
    stage.play()
    report = stage.report()
    assert (report["outcome"], report["steps"], report["steps_planned"]) == ("finished", steps, steps)
    assert report["reason"] in [f"run.{key} = {value} is reached" for key, value in run.items()]
    assert report["history"]["evaluations"][-1]["step"] == steps
    assert report["heldout_after"] is not None
    assert report["tokens"]["generated"] - report["tokens"]["evaluation"] == 18 * steps
    assert [batch.last for batch in learner.all(m.Batch)] == [False] * (steps - 1) + [True]


@pytest.mark.parametrize("run", [{"max_generated_tokens": 8 * 18}, {"epochs": 0.4}])
def test_with_carry_over_a_budget_trains_on_all_that_it_samples(run):
    plain = with_budget(max_lag=4, **run)
    stage, _, _ = ready(replace(plain, allocation=replace(plain.allocation, carry_over=True)), p=30)
    stage.play()
    tokens = stage.report()["tokens"]
    assert (stage.report()["steps"], tokens["generated"] - tokens["evaluation"]) == (8, 8 * 18)


@pytest.mark.parametrize(("trained", "steps"), [(0, 10), (12, 7)])
def test_total_tokens_count_those_of_the_learner_over_a_restart(trained, steps, monkeypatch):
    def with_passes(batch, version):
        plain = done(batch, version)
        return replace(plain, stats=replace(plain.stats, computed_tokens=trained))

    monkeypatch.setattr("tests.support.scripted_peers.done", with_passes)
    settings = with_budget(max_total_tokens=180)
    stage, learner, _ = ready(settings, p=30)
    stage.play(until=lambda: len(learner.model) == 3)
    stage.turn()
    stage.commit(snapshot=True)
    stage.restart()
    stage.wait(2.0)
    stage.play()
    report = stage.report()
    assert (report["steps"], report["reason"]) == (steps, "run.max_total_tokens = 180 is reached")
    assert learner.model[-2].steps == pytest.approx(steps, abs=1)  # over which the learning rate decays
    assert Spent.of_report(report).by_budget()["max_total_tokens"] == steps * (18 + trained)


def test_run_steps_ends_a_run_before_its_budget():
    stage, _, _ = ready(with_budget(steps=2, max_generated_tokens=10**6), p=30)
    stage.play()
    assert (stage.report()["steps"], stage.report()["reason"]) == (2, "all batches are done")


def test_time_counts_over_a_restart_of_the_allocator():
    stage, learner, _ = ready(with_budget(max_seconds=3.0), p=30)
    for steps in (2, 4):
        stage.wait(2.0)
        stage.play(until=lambda steps=steps: len(learner.model) >= steps)
        stage.turn()
        stage.restart()
    stage.play()
    assert stage.report()["reason"] == "run.max_seconds = 3 is reached"
    assert stage.report()["steps"] <= 4


@pytest.mark.parametrize("snapshot", [False, True])
def test_the_last_batch_stays_the_last_after_allocator_and_learner_have_died(snapshot):
    stage, learner, _ = ready(with_budget(epochs=0.15, max_lag=1), p=30)
    stage.play(until=lambda: stage.broker.dispatcher.state.last is not None)
    stage.commit(snapshot=snapshot, send=False)
    learner.gone = True
    stage.restart()
    again = Learner(stage, epoch=2)
    stage.play()
    assert [batch.step for batch in again.model] == [0, 1, 2]
    assert stage.report()["outcome"] == "finished"


@pytest.mark.parametrize("run", [{"max_seconds": 30}, {"max_generated_tokens": 180}])
def test_the_status_shows_no_estimate_of_the_end_before_the_first_batch(run):
    stage, _, _ = ready(with_budget(**run), p=30)
    stage.play(until=lambda: stage.broker.dispatcher.state.length is not None)
    status = stage.broker.status(stage.now)
    assert (status.step, status.steps) == (0, 50)


def test_the_status_expects_the_end_at_the_pace_so_far():
    stage, _, _ = ready(with_budget(epochs=0.5), p=30)
    stage.play(until=lambda: stage.broker.dispatcher.state.allocator.committed_steps == 2)
    assert stage.broker.status(stage.now).steps == 10
    assert (
        Spent(100, 30.0, 0.0, 0.0).expected_steps(
            plain_settings(RunSection, max_seconds=120, max_generated_tokens=1000), 5
        )
        == 20
    )


@pytest.mark.parametrize(
    ("run", "steps"), [({}, 50), ({"epochs": 0.5}, 10), ({"max_generated_tokens": 180}, 10), ({"max_seconds": 30}, 20)]
)
def test_learner_policy_and_reward_functions_are_told_the_length_of_the_run(run, steps):
    stage, learner, (producer,) = ready(with_budget(**run), p=30)
    told = []

    def note() -> bool:
        told.append(stage.broker.dispatcher.state.allocator.planner.steps)
        return False

    stage.play(until=note)
    assert len(learner.model) == pytest.approx(steps, abs=1)
    orders = [
        order for work in producer.all(m.Work) for order in work.orders if order.step >= 3 and order.rollout_id >= 0
    ]
    assert {order.step for order in orders} >= set(range(3, steps - 1))
    for found in (told[len(told) // 2 :], [one.steps for one in (*orders, *learner.model[3:])]):
        assert found == pytest.approx([len(learner.model)] * len(found), abs=1)


@pytest.mark.parametrize("snapshot", [False, True])
@pytest.mark.parametrize("run", [{"steps": 10}, {"epochs": 0.5}, {"max_generated_tokens": 180}])
def test_a_reward_that_reads_the_step_scores_all_evaluations_as_at_the_end(run, snapshot):
    stage, learner, (producer,) = ready(with_budget(every=2, **run), p=30)
    stage.play(until=lambda: len(learner.model) == 3)
    stage.turn()
    stage.commit(snapshot=snapshot)
    stage.restart()
    stage.wait(2.0)
    stage.play()
    orders = [order for work in producer.all(m.Work) for order in work.orders if order.rollout_id < 0]
    ((step, steps, epoch),) = {(order.step, order.steps, order.epoch) for order in orders}
    assert len(stage.report()["history"]["evaluations"]) == 6
    assert stage.report()["heldout_scored_at"] == [step, epoch] == [steps, steps * 2 / 40]
    assert steps == 10 or "max_generated_tokens" in run  # whose end can only be guessed


@pytest.mark.parametrize(
    ("rewards", "guessed", "score"),
    [
        ([0.6, 1.0], True, 0.8),  # and not the guessed accuracy of 1
        ([0.0, 0.4], True, 0.2),
        ([0.0, 1.0], True, 0.5),
        ([0.3, 1.0], False, 0.5),
        ([0.3, 0.4], False, 0.0),  # partial rewards without any success
        ([6.0, 9.0], True, 0.0),  # no share
    ],
)
def test_a_target_is_compared_with_the_same_score_in_a_run_and_in_its_report(rewards, guessed, score):
    record = Record(rewards=RewardHistory(guessed=guessed))
    record.evaluated(EvalRound(0, 0, 2, 0, [], rewards=rewards), 1.0, TokenAccount())
    assert record.target_score == Spent.of_report(report_of(record)).accuracy == pytest.approx(score)
    assert ("cannot end this run" in reward_problem(record, with_budget(1, target_accuracy=0.9))) == (rewards[0] > 1)


def skipping(monkeypatch, *, trained: int, unsolved: int):
    """Have the learner train on the first batches, and find no signal in any later one."""

    def skipped(batch, version):
        result = done(batch, version)
        stats = replace(result.stats, response_tokens=3.0, groups=32, unsolved_groups=10)
        if batch.step >= trained:
            stats = replace(stats, zero_signal_groups=32, unsolved_groups=unsolved, reward_mean=1 - unsolved / 32)
        return replace(result, trained=batch.step < trained, stats=stats)

    monkeypatch.setattr("tests.support.scripted_peers.done", skipped)
    stage, _, _ = ready(with_budget(), p=30)
    stage.play()
    return stage.report()


@pytest.mark.parametrize("unsolved", [0, 8])
def test_a_run_that_has_learned_all_it_can_is_finished_and_evaluated(monkeypatch, unsolved):
    report = skipping(monkeypatch, trained=3, unsolved=unsolved)
    assert (report["outcome"], report["steps"], report["diagnosis"]) == ("finished", 24, "")
    assert report["reason"].startswith("nothing is left to learn")
    assert report["heldout_after"] is not None


def test_the_share_of_groups_without_a_signal_includes_the_skipped_batches(monkeypatch):
    assert skipping(monkeypatch, trained=3, unsolved=0)["zero_signal_share"] == pytest.approx(21 / 24)


@pytest.mark.parametrize(
    ("trained", "unsolved", "words"),
    [(0, 32, "no response is"), (0, 0, "every response is"), (3, 32, "the reward may have")],
)
def test_a_run_that_never_had_a_signal_or_has_lost_it_fails_with_the_cause(monkeypatch, trained, unsolved, words):
    report = skipping(monkeypatch, trained=trained, unsolved=unsolved)
    assert (report["outcome"], report["steps"]) == ("failed", trained + 20)
    assert words in report["reason"]


def test_an_evaluation_may_be_longer_than_training_allows():
    plain = config(steps=1)
    longest = plain.sampling.max_tokens + 5
    given = replace(plain, eval=plain_settings(EvalSection, prompts=4, max_tokens=longest, temperature=0.0))
    dispatcher = Dispatcher(given, prompt_set(), Metrics("allocator"), durable=False)
    dispatcher.published(0, 0)
    peer = Peer(b"p", "producer", "p", 1, last_seen_at=0.0, joined_at=0.0, slots=99, version=0)
    orders = [order for _, work in dispatcher.dispatch([peer], 0.0) for order in work.orders]
    problems = dispatcher.receive(peer, [rollout_of(order, tokens=longest) for order in orders], 1.0, stopping=False)
    assert [row.samples for row in dispatcher.state.record.evaluations] == [4]  # greedy: one of each prompt
    assert len(problems) == 6
