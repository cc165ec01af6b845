"""The division of a run's time: every moment counts once, for what holds up the next batch."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from gvm_stream.broker.costs.time_parts import FILE, read_parts, save_parts
from gvm_stream.stream.protocol import messages as m
from tests.support.scripted_peers import Learner, Producer, Stage, config, done, ready, weights


def parts(stage: Stage) -> dict[str, float]:
    report = stage.report()
    assert sum(report["time"].values()) == pytest.approx(report["seconds"], abs=0.01)
    return {part: seconds for part, seconds in report["time"].items() if seconds}


def gained(stage: Stage, before: dict[str, float]) -> dict[str, float]:
    return {part: more for part, seconds in parts(stage).items() if (more := seconds - before.get(part, 0))}


def sampling_its_first_batch(**allocation: int) -> tuple[Stage, Learner, Producer]:
    stage, learner, (producer,) = ready(config(steps=3, **allocation), p=4)
    stage.play(until=lambda: bool(stage.broker.dispatcher.state.record.evaluations))
    return stage, learner, producer


def holding_its_first_batch(**allocation: int) -> tuple[Stage, Learner, Producer]:
    stage, learner, producer = sampling_its_first_batch(**allocation)
    learner.silent = True
    stage.play(until=lambda: any(isinstance(message, m.Batch) for message in learner.from_allocator))
    return stage, learner, producer


def result(learner: Learner, **stats: float) -> m.StepDone:
    plain = done(next(message for message in learner.from_allocator if isinstance(message, m.Batch)), 1)
    return replace(plain, stats=replace(plain.stats, **stats))


def test_the_start_lasts_until_an_engine_has_weights_and_evaluations_and_sampling_follow() -> None:
    stage = Stage(config(steps=2))
    stage.wait(3)
    Learner(stage)
    stage.wait(2)
    Producer(stage, "p")
    stage.play()
    assert parts(stage) == {"start": 5, "evaluations": 2 * 4 * 0.25, "sampling": 2 * 6 * 0.25}


def test_the_figures_of_a_batch_divide_the_learners_time_and_sampling_beside_it_is_free() -> None:
    stage, learner, producer = holding_its_first_batch(max_lag=1)
    before = parts(stage)
    assert producer.orders
    stage.wait(8, p="verdicts")
    learner.say(result(learner, seconds=5.0, wait_seconds=sum(before.values()) + 1))
    stage.deliver()
    assert gained(stage, before) == {"training": 5, "weights": 2, "waiting": 1}


def test_a_result_that_was_late_does_not_count_as_weights() -> None:
    stage, learner, _ = holding_its_first_batch(max_lag=1)
    stage.play()
    before = parts(stage)
    stage.wait(4)
    held = before["training"] + 4
    learner.say(result(learner, seconds=held - 3, wait_seconds=sum(before.values()) - before["training"]))
    learner.say(m.BatchRequest(step=1))
    learner.from_allocator.clear()
    stage.deliver()
    assert parts(stage)["weights"] == 3
    learner.say(result(learner, seconds=0.0, wait_seconds=3.0))
    stage.deliver()
    assert (parts(stage).get("weights"), parts(stage)["waiting"]) == (None, 3)


def test_weights_count_until_they_are_published_and_loaded() -> None:
    stage, learner, producer = holding_its_first_batch()
    learner.say(result(learner))
    stage.deliver()
    before, producer.silent = parts(stage), True
    stage.wait(2)
    learner.say(m.Published(weights=weights(1), step=1))
    stage.deliver()
    stage.wait(3)
    assert gained(stage, before) == {"weights": 5}


def test_verdicts_count_while_the_producer_does_nothing_else() -> None:
    stage, _, _ = sampling_its_first_batch()
    before = parts(stage)
    stage.wait(2)
    stage.wait(3, p="verdicts")
    assert gained(stage, before) == {"sampling": 2, "verdicts": 3}


def test_the_time_of_a_learner_that_has_died_is_waiting() -> None:
    stage, _, _ = holding_its_first_batch()
    before = parts(stage)
    stage.wait(15)
    Learner(stage, epoch=2)
    stage.receive(list(stage.peers.values())[-1])
    stage.turn()
    assert gained(stage, before) == {"waiting": 15}


def test_a_restarted_allocator_goes_on_from_the_saved_parts(tmp_path: Path) -> None:
    stage, _, _ = holding_its_first_batch()
    before = parts(stage)
    stage.wait(4)  # the journal has no time after these
    (tmp_path / FILE).parent.mkdir()
    save_parts(tmp_path, stage.broker.time.journaled)
    stage.restart(earlier_time=read_parts(tmp_path))
    stage.now += 2
    assert gained(stage, before) == {"start": 2}
    stage.restart(earlier_time={part: 2 * seconds for part, seconds in before.items()})  # the journal has lost its end
    assert parts(stage) == before


@pytest.mark.parametrize("content", [None, b"", b'{"start": -1}', b"[1]"])
def test_without_saved_parts_the_earlier_time_is_divided_by_the_learners_figures(tmp_path, content) -> None:
    stage, learner, _ = ready(config(steps=3), p=4)
    stage.play(until=lambda: len(learner.model) == 2)
    if content is not None:
        (tmp_path / FILE).parent.mkdir()
        (tmp_path / FILE).write_bytes(content)
    stage.restart(earlier_time=read_parts(tmp_path))
    assert parts(stage) == {"training": 2, "sampling": 1, "waiting": 1}
