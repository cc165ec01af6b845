"""Nothing that a run has learned from one reward outlives it."""

import pytest
from msgspec.structs import replace

from gvm_stream.broker.history.problems import diagnose
from gvm_stream.broker.stopping.skipped_batches import skipped_problem
from gvm_stream.stream.protocol.payload import rollout_ids_of
from gvm_stream.stream.report.diagnosis import DIVERGED, NONE_ACCEPTED
from tests.support.scripted_peers import Stage, config, ready


def lenient(settings):
    """Return a run after three batches, with a scored rollout of a later one."""
    stage, learner, (producer,) = ready(settings, p=8)
    stage.restart(reward_code="lenient")
    stage.play(lambda: len(learner.model) >= 3)
    producer.finish()
    stage.deliver()
    return stage, learner, producer


@pytest.mark.parametrize("by_key", [False, True])
@pytest.mark.parametrize("allocation", [{}, {"carry_over": True}, {"policy": "elimination", "estimates": "learned"}])
def test_pass_rates_and_waiting_rollouts_are_discarded_and_the_learner_is_told(allocation, by_key):
    stage, learner, producer = lenient(settings := config(steps=7, max_lag=2, **allocation))
    newest, fresh = max(producer.in_flight), Stage(settings).broker.dispatcher.state.allocator
    if by_key:
        code = replace(settings.verifier.code, tolerance=0.1)
        stage.config = replace(settings, verifier=replace(settings.verifier, code=code))
    stage.restart(before=settings, reward_code="lenient" if by_key else "strict")
    stage.commit()
    stage.restart()  # a kill does not bring them back
    state, new = stage.broker.dispatcher.state.allocator.state_dict(), fresh.state_dict()
    assert state["estimates"] == new["estimates"]
    assert state["visits"]["recent_rewards"] == new["visits"]["recent_rewards"]
    stage.wait(3)
    stage.play()
    assert [batch.step for batch in learner.model if batch.new_reward] == [3]
    assert min(one for batch in learner.model[3:] for one in rollout_ids_of(batch)) > newest
    report = stage.report()
    assert (report["outcome"], report["steps"], report["reward_since"]) == ("finished", 7, 3)


def test_the_same_reward_keeps_everything():
    stage, _, _ = lenient(config(steps=7))
    before = stage.broker.dispatcher.state.allocator.estimates.state_dict()
    stage.restart(reward_code="lenient")
    assert stage.broker.dispatcher.state.allocator.estimates.state_dict() == before


@pytest.mark.parametrize(("code", "diagnosis"), [("lenient", DIVERGED), ("strict", NONE_ACCEPTED)])
def test_a_stricter_reward_is_no_divergence(code, diagnosis):
    stage, _, _ = lenient(config(steps=7))
    stage.restart(reward_code=code)
    record = stage.broker.dispatcher.state.record
    row = record.steps[0]

    def batches(solved):
        stats = replace(row.stats, groups=32, unsolved_groups=32 - solved, reward_mean=solved / 64, response_tokens=5)
        return [replace(row, stats=replace(stats, entropy=1 / (1 + solved), lr=1e-4))] * 3

    record.steps = batches(30) + batches(0)
    assert diagnose(record, 16) == diagnosis
    record.steps = batches(30) + batches(1)
    assert bool(skipped_problem(record, 3, "")) == (code == "lenient")
