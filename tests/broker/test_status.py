"""What the allocator shows of the run beside its status: waits added up, how visits end, what held producers up."""

from __future__ import annotations

from typing import get_args

import pytest
from msgspec.structs import replace

from gvm_stream.broker.history.problems import hopeless
from gvm_stream.broker.history.record import MAX_REASONS, Record
from gvm_stream.common.error_kinds import OTHER_REASONS
from gvm_stream.runner.display.terminal import gain, left
from gvm_stream.stream.metrics.labels import Reason
from gvm_stream.stream.protocol import messages as m
from tests.support.scripted_peers import Learner, Producer, Stage, config, ready, weights


def waited(stage: Stage) -> dict[str, float]:
    value_of = stage.metrics.registry.get_sample_value
    seconds = {reason: value_of("gvm_run_wait_seconds_total", {"reason": reason}) for reason in get_args(Reason)}
    return {reason: s for reason, s in seconds.items() if s}


def test_what_the_run_waits_for_is_added_up_by_reason() -> None:
    stage = Stage(config(steps=1))
    stage.wait(3)
    assert waited(stage) == {"learner": 3, "producer": 3}
    learner = Learner(stage)
    stage.wait(2)
    assert waited(stage) == {"learner": 3, "producer": 5, "evaluation": 2, "rollouts": 2}
    producers = [Producer(stage, name) for name in ("left", "right")]
    stage.deliver()
    for producer in producers:
        producer.silent = True
    learner.say(m.Published(weights=weights(1), step=0))
    stage.wait(1)
    assert waited(stage)["loading"] == 1, "two that load are waited for once"


def test_every_group_that_ends_says_how() -> None:
    stage, _, _ = ready(config(steps=2), p=4)
    stage.play()
    stage.broker.tick(stage.now)
    value_of = stage.metrics.registry.get_sample_value
    assert value_of("gvm_exits_total", {"reason": "all_ended"}) == 4
    assert value_of("gvm_visits_total", {"acceptance": "0.3-0.7"}) == 4
    assert value_of("gvm_gradient_variance_predicted") == stage.broker.dispatcher.state.allocator.variance > 0


@pytest.mark.parametrize(("waiting", "share"), [({}, 0.0), ({"p": "verdicts"}, 0.25), ({"p": "work"}, 0.0)])
def test_the_share_of_producers_time_spent_on_verdicts_is_in_the_report(waiting: dict[str, str], share: float) -> None:
    stage, _, _ = ready(config(steps=1), p=4, q=4)
    stage.deliver()
    stage.wait(4)
    stage.wait(4, **waiting)
    assert stage.report()["producer_shares"] == {"verifier": pytest.approx(share, abs=0.07)}


def test_a_gain_is_shown_only_where_it_compares_like_with_like() -> None:
    for policy, biased in (("neyman", False), ("reinforce_ada_est", True)):
        stage, _, _ = ready(config(steps=12, shadow_uniform=0.5, policy=policy, per_step=6), p=4)
        stage.play()
        assert stage.broker.dispatcher.state.allocator.gain.gain is not None
        status = stage.broker.status(stage.now)
        assert (status.gain is None) == (status.gain_interval is None) == status.biased == biased
        assert ("not comparable" in gain(status)) == biased


def test_the_reason_for_missing_verdicts_reaches_status_and_report_and_ends_the_run() -> None:
    stage, _, (producer,) = ready(config(steps=9, per_step=8), p=4)
    stage.deliver()
    while producer.orders:
        producer.finish("unscorable")
        stage.wait(1)
    assert stage.broker.status(stage.now).without_verdict.keys() == {"no verdict"}
    assert stage.broker.failure.endswith("responses got no verdict, most of them because of: no verdict")
    report = stage.report()
    assert sum(report["without_verdict"].values()) >= 64
    assert report["heldout_before"] is None


def test_a_few_missing_verdicts_are_counted_and_do_no_harm() -> None:
    record = Record()
    new = [record.judge(f"reason {'x' * i}" if i % 2 else None) for i in range(200)]
    assert sum(new) == MAX_REASONS
    assert record.without_verdict[OTHER_REASONS] == 100 - MAX_REASONS
    assert hopeless(record) == ""


def test_a_run_that_could_not_score_continues_once_its_verifier_is_repaired() -> None:
    stage, _, (producer,) = ready(config(steps=2), p=4)
    stage.deliver()
    while producer.orders:
        producer.finish("unscorable")
        stage.wait(1)
    missing = stage.broker.status(stage.now).without_verdict
    assert stage.broker.failure
    stage.commit()
    stage.restart()
    stage.broker.tick(stage.now)
    assert stage.broker.failure == ""
    assert stage.broker.status(stage.now).without_verdict == missing, "it is still told"


def test_a_producer_is_missing_from_its_death_until_it_is_replaced_but_not_after_a_goodbye() -> None:
    stage = Stage(config(progress_s=1000))
    leaving, dying = Producer(stage, "p"), Producer(stage, "q")

    def missing() -> float:
        stage.deliver()
        stage.wait(stage.broker.config.stream.silence_s + 2)
        return stage.metrics.scalars()["gvm_producers_missing"]

    assert missing() == 0
    leaving.leave(m.Goodbye(reason="producer leaves"))
    assert missing() == 0
    dying.silent = True
    assert missing() == 1
    Producer(stage, "r")
    assert missing() == 0


def test_the_time_left_goes_by_the_pace_and_not_by_the_start() -> None:
    stage, _, _ = ready(config(steps=10), p=4)
    for step, seconds in ((1, 10), (2, 3)):
        assert left(stage.broker.status(stage.now)) == ""
        stage.now += seconds
        stage.play(lambda step=step: stage.broker.status(stage.now).step >= step)
    first, second = stage.broker.dispatcher.state.record.steps
    assert left(stage.broker.status(stage.now)) == f"about {8 * (second.seconds - first.seconds):.0f} seconds left"


def test_the_time_left_leaves_out_the_start_up_after_a_resume() -> None:
    stage, _, _ = ready(config(steps=10), p=4)
    for step, seconds in ((1, 1.0006), (2, 10), (3, 3)):
        if step == 2:
            stage.restart()
            stage.wait(1)
        assert left(stage.broker.status(stage.now)) == ""
        stage.now += seconds
        stage.play(lambda step=step: stage.broker.status(stage.now).step >= step)
    _, second, third = stage.broker.dispatcher.state.record.steps
    assert stage.broker.status(stage.now).pace_s == third.seconds - second.seconds


def test_the_pace_leaves_out_batches_that_were_sampled_before_a_resume() -> None:
    stage, _, _ = ready(config(steps=10, max_lag=1), p=4)
    paces = []
    for step, seconds in ((1, 1), (2, 10), (3, 0.1), (4, 3)):
        if step == 2:
            stage.restart()
            stage.wait(1)
        stage.now += seconds
        stage.play(lambda step=step: stage.broker.status(stage.now).step >= step)
        paces.append(stage.broker.status(stage.now).pace_s)
    *_, third, fourth = stage.broker.dispatcher.state.record.steps
    assert paces == [0, 0, 0, fourth.seconds - third.seconds]


@pytest.mark.parametrize(("advantage", "wrong"), [("grpo", False), ("raft", True)])
def test_a_graded_reward_is_likely_wrong_only_if_training_goes_by_successes(advantage: str, wrong: bool) -> None:
    usual = config(policy="uniform", coefficient="raft" if wrong else "rloo")
    stage = Stage(replace(usual, learner=replace(usual.learner, advantage=advantage)))
    rewards = stage.broker.dispatcher.state.record.rewards
    rewards.observe(0.7, success=True, guessed=True)
    assert bool(rewards.problem(stage.broker.config)) == wrong
    assert bool(stage.broker.status(stage.now).reward_note) != wrong
