"""Peers that end, are started again or are started twice, on a stage with its own clock."""

import pytest

from gvm_stream.stream.protocol import messages as m
from tests.support.scripted_peers import Learner, Peer, Producer, Stage, config, ready, weights

RUN = m.RunIdentity(host="host", folder="/run", settings={})


class Loading(Peer):
    """It never gets to work."""

    def __init__(self, stage, role, name, epoch):
        self.role = role
        super().__init__(stage, name, epoch)

    def heartbeat(self):
        return m.Heartbeat(busy=True)


@pytest.mark.parametrize("late_s", [0, 5])
@pytest.mark.parametrize("stopping", [False, True])
def test_the_goodbye_of_a_learner_counts_after_a_send_to_it_has_failed(late_s, stopping):
    stage, learner, _ = ready(config(), p=4)
    stage.deliver()
    if stopping:
        stage.broker.stop("interrupted", stage.now)
    stage.broker.unreachable(learner.identity, stage.now)
    stage.broker.tick(stage.now + late_s)
    stage.broker.receive(learner.identity, m.Goodbye(reason="the disk is full", failed=True), stage.now + late_s)
    assert stage.broker.failure == "learner l cannot continue: the disk is full"


def test_the_last_rollouts_and_weights_count_after_a_send_has_failed():
    stage, learner, (producer,) = ready(config(), p=4)
    stage.deliver()
    producer.finish(tokens=7)
    producer.leave(m.Goodbye(reason="done", generated_tokens=7))
    learner.say(m.Published(weights=weights(5), step=0))
    learner.gone = True
    for peer in (producer, learner):
        stage.broker.unreachable(peer.identity, stage.now)
    stage.wait(5)
    assert (stage.broker.status(stage.now).tokens["generated"], stage.broker.producers.version) == (7, 5)
    assert "producer" not in stage.broker.dispatcher.state.record.lost


@pytest.mark.parametrize("role", ["learner", "producer"])
@pytest.mark.parametrize("name", ["same", "pid-{}"])
def test_restarts_without_a_result_do_not_keep_the_run_waiting(role, name):
    stage = Stage(config(progress_s=60))
    (Learner if role == "producer" else Producer)(stage, "sound")
    for epoch in range(1, 10):
        dying = Loading(stage, role, name.format(epoch), epoch)
        stage.wait(10, sound="work")
        dying.silent = True
        stage.broker.unreachable(dying.identity, stage.now)
        assert epoch > 6 or not stage.broker.failure
    assert f"no progress for 60 s, in which a {role} has ended" in stage.broker.failure


def test_a_slow_start_may_finish_after_several_deaths():
    stage, _, _ = ready(config(progress_s=60))
    for epoch in range(1, 5):
        Loading(stage, "producer", "p", epoch).silent = epoch < 4
    stage.wait(200, l="batch 0")
    assert not stage.broker.stopping


def test_new_producers_do_not_stretch_the_wait_for_a_dead_learner():
    stage, learner, _ = ready(config(progress_s=60))
    stage.deliver()
    learner.leave(m.Goodbye(reason="interrupted"))
    for number in range(4):
        Loading(stage, "producer", f"p{number}", 1)
        stage.wait(10)
    assert stage.broker.alive == m.Alive(waiting_for="a learner", seconds_left=20)
    stage.wait(21)
    assert stage.broker.failure.endswith("learner l is gone (left: interrupted)")


def test_a_producer_that_has_left_is_named_although_the_learner_worked_on():
    stage, learner, (producer,) = ready(config(progress_s=60), p=4)
    stage.deliver()
    producer.leave(m.Goodbye(reason="interrupted"))
    stage.deliver()
    learner.say(m.Heartbeat())
    stage.wait(70, l="batch 0")
    assert stage.broker.failure.endswith("producer p is gone (left: interrupted)")


@pytest.mark.parametrize("kind", [Learner, Producer])
@pytest.mark.parametrize(("fate", "seconds"), [("alive", 5), ("disconnected", 1), ("silent", 11)])
def test_a_second_start_replaces_the_first_only_if_that_is_dead(kind, fate, seconds):
    stage = Stage(config())
    first = kind(stage, "name", 1, run=RUN)
    stage.deliver()
    second = kind(stage, "name", 2, run=RUN)
    stage.deliver()
    assert not second.all(m.Welcome)
    first.silent = fate != "alive"
    if fate == "disconnected":
        stage.broker.unreachable(first.identity, stage.now)
    stage.wait(seconds)
    assert [peer.epoch for peer in stage.broker.peers.all()] == [1 if fate == "alive" else 2]
    assert bool(second.all(m.Refused)) == (fate == "alive")
