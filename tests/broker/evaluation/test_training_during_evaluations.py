"""The learner trains on during an evaluation. The simulation's promises say that its score stays exact."""

from __future__ import annotations

import pytest

from gvm_stream.stream.weights.checksums import published_path
from tests.support.simulation.scenario import Scenario
from tests.support.simulation.world import World


def make(folder, **more):
    keys = Scenario.of(8, 12).keys | {"run.epochs": 0, "allocation.max_lag": 3, "eval.every_steps": 4}
    keys |= {"learner.publish_every": 1, "learner.checkpoint_every": 3}
    scenario = Scenario(0, keys | more, producers=2, train_s=0.05, publish_s=0.01, load_s=0.01, reproducible=False)
    return World(scenario, folder)


def overtaken(world):
    """Go on until the learner is two batches past a running evaluation, and return that; None if it never is."""
    while not world.report:
        world.next_event()
        state = world.allocator.state
        if (current := state.evaluation.current) and state.allocator.committed_steps >= current.step + 2:
            return current
    return None


@pytest.mark.parametrize("fault", ["kill_producer", "kill_learner", "kill_allocator", "kill_all", "interrupt"])
def test_an_evaluation_keeps_its_weights_through_a_fault_after_training_has_gone_on(tmp_path, fault):
    evaluation = overtaken(world := make(tmp_path))
    world.promises.faults.add(fault)
    getattr(world, f"_{fault}")()
    world.run()
    assert world.allocator.state.record.accuracy_at(evaluation.step).version == evaluation.version


def test_an_evaluation_whose_weights_are_damaged_is_left_out(tmp_path, caplog):
    evaluation = overtaken(world := make(tmp_path))
    published_path(tmp_path / "weights", evaluation.version).write_bytes(b"")
    world._kill_all()
    while not world.report:
        world.next_event()
    assert {row.step for row in world.allocator.state.record.evaluations} == {0, 4, 8, 12} - {evaluation.step}
    assert "cannot be evaluated any more" in caplog.text


def test_the_learner_waits_for_a_score_that_may_end_the_run(tmp_path):
    assert overtaken(make(tmp_path, **{"run.target_accuracy": 1.0})) is None
