"""Runs that a budget or a target ends, with scripted peers."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from gvm_stream.broker.budgets import Spent
from gvm_stream.broker.dispatcher import Dispatcher
from gvm_stream.broker.peers import Peer
from gvm_stream.config import EvalSection, RunSection
from gvm_stream.metrics import Metrics
from gvm_stream.wire import messages as m
from tests.support.scripted_peers import Learner, config, prompt_set, ready, rollout_of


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


def test_the_status_expects_the_end_at_the_pace_so_far():
    stage, _, _ = ready(with_budget(epochs=0.5), p=30)
    stage.play(until=lambda: stage.broker.dispatcher.state.allocator.committed_steps == 2)
    assert stage.broker.status(stage.now).steps == 10
    assert Spent(100, 30.0, 0.0, 0.0).expected_steps(RunSection(max_seconds=120, max_generated_tokens=1000), 5) == 20


def test_an_evaluation_may_be_longer_than_training_allows():
    plain = config(steps=1)
    longest = plain.sampling.max_tokens + 5
    given = replace(plain, eval=EvalSection(prompts=4, max_tokens=longest, temperature=0.0))
    dispatcher = Dispatcher(given, prompt_set(), Metrics("allocator"), durable=False)
    dispatcher.published(0, 0)
    peer = Peer(b"p", "producer", "p", 1, last_seen_at=0.0, joined_at=0.0, slots=99, version=0)
    orders = [order for _, work in dispatcher.dispatch([peer], 0.0) for order in work.orders]
    problems = dispatcher.receive(peer, [rollout_of(order, tokens=longest) for order in orders], 1.0, stopping=False)
    assert [row.samples for row in dispatcher.state.record.evaluations] == [4]  # greedy: one of each prompt
    assert len(problems) == 6
