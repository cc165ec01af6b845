"""Faults that come late in a run: what they are called, and what they may decide."""

from __future__ import annotations

import pytest
from msgspec.msgpack import encode
from msgspec.structs import replace

from gvm_stream.broker.stopping.budgets import Spent
from gvm_stream.broker.storage.spool import Changes
from gvm_stream.stream.protocol import messages as m
from tests.support.scripted_peers import Learner, Stage, config, ready, rollout_of


def after(batches, settings, slots=8):
    stage, learner, (producer,) = ready(settings, p0=slots)
    stage.play(until=lambda: len(learner.model) >= batches)
    return stage, learner, producer


@pytest.mark.parametrize(("kind", "cause"), [("unscorable", "verifier: no verdict"), ("failed", "out of memory")])
def test_a_late_loss_of_all_verdicts_fails_the_run_with_its_cause(kind, cause):
    stage, learner, producer = after(30, config(steps=60, per_step=11))
    while not stage.broker.stopping:
        producer.finish(kind)
        stage.deliver()
    report = stage.report()
    assert (report["outcome"], len(learner.model), report["quarantined_prompts"]) == ("failed", 31, [])
    assert cause in report["reason"]


def test_an_evaluation_with_few_verdicts_reaches_no_target_and_is_not_the_best():
    settings = config(steps=6, every=2)
    settings = replace(settings, run=replace(settings.run, target_accuracy=0.9))
    stage, learner, producer = after(2, settings)
    for kind in ("scored", "unscorable", "unscorable", "unscorable"):
        producer.finish(kind)
    stage.play()
    report = stage.report()
    assert [row["accuracy"] for row in report["history"]["evaluations"]] == [0.25, 1.0, 0.5, 0.5]
    assert (report["steps"], learner.last(m.Stop).evaluated.best) == (6, 6)
    assert Spent.of_report(report).accuracy == 0.5


def test_scores_from_before_a_change_of_the_reward_are_not_reported_beside_later_ones():
    stage, _, _ = after(3, config(steps=6, every=2))
    for code in ("lenient", "lenient", "", "strict"):
        assert len(stage.broker.dispatcher.state.record.valid) == 2
        stage.broker.dispatcher.read_reward_code(code)
    stage.play()
    report = stage.report()
    assert [row["superseded"] for row in report["history"]["evaluations"]] == [True, True, False, False]
    assert (report["heldout_before"], report["heldout_after"]) == (None, 0.5)
    assert "up to batch 2" in stage.broker.status(stage.now).superseded


@pytest.mark.parametrize(("late_s", "best"), [(0, 2), (100, 6)])
def test_the_best_score_of_an_earlier_release_stands_only_if_no_batch_overlapped_with_it(late_s, best):
    stage, learner, _ = after(3, config(steps=6, every=2))
    state = stage.broker.dispatcher.state
    row = state.record.evaluations.pop()
    state.record.evaluations.append(replace(row, accuracy=1.0, reward=1.0, seconds=row.seconds + late_s))
    stage.disk.write(stage.disk.prepare([Changes(snapshot=encode(state.state_dict() | {"revision": 0}))]))
    stage.restart()
    stage.wait(2)
    stage.play()
    assert learner.last(m.Stop).evaluated.best == best


@pytest.mark.parametrize("version", [0, 99])
def test_a_rollout_of_an_unknown_or_outdated_version_is_made_again(version):
    stage, _, producer = after(2, config())
    order, _ = next(iter(producer.orders.values()))
    producer.report([rollout_of(order, version=version)])
    stage.deliver()
    assert (stage.broker.context.refused, producer.in_flight[order.rollout_id]) == (1, 1)
    with pytest.raises(ValueError, match="version 99"):
        stage.broker.dispatcher.state.lag(99, 2)


def test_a_learner_that_repeats_itself_is_no_progress():
    stage = Stage(config(progress_s=30))
    learner = Learner(stage)
    for _ in range(4):
        stage.wait(10, l="batch 0")
        learner.again()
    assert "a producer to join" in stage.broker.failure


def test_an_evaluation_on_vllm_servers_waits_until_every_producer_has_its_weights():
    settings = config(steps=1)
    servers = replace(settings.producer, engine="vllm-server", servers=("http://127.0.0.1:1",))
    stage, _, (quick, slow) = ready(replace(settings, producer=servers), quick=8, slow=0)
    stage.deliver()
    slow.silent = True
    stage.play()
    assert (quick.version, slow.version, stage.broker.dispatcher.state.evaluation.current.left) == (1, 0, 4)
    slow.silent = False
    stage.play()
    assert stage.report()["outcome"] == "finished"


def test_expiry_is_logged_with_its_cause(caplog):
    stage, _, _ = after(1, config(progress_s=30))
    stage.wait(32)
    (warning,) = [record.getMessage() for record in caplog.records if record.levelname == "WARNING"]
    assert all(part in warning for part in ("6 attempts", "p0", "stream.progress_s = 30"))
