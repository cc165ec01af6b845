"""A learner that died in the middle of a run: the next one makes the same model of the same batches."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import msgspec
import pytest
from safetensors.torch import load_file

from gvm_stream.errors import ModelError, WeightsError
from gvm_stream.learner.checkpoints.save_and_load import Checkpoint
from gvm_stream.learner.main import history
from gvm_stream.stream.protocol.messages import Published, StepDone, TrainGroup
from tests.support.learner_deaths import DIES_AT, EVERY, STEPS, batches, died, learner
from tests.support.scripted_feed import Killed, ScriptedFeed

__all__ = ["batches"]  # a fixture

# By torch.distributed.checkpoint, outside of torchrun; the process itself ignores it.
pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is disabled, unavailable or uninitialized")


def weights(folder: Path, step: int) -> dict[str, bytes]:
    tensors = load_file(folder / "checkpoints" / f"step-{step:06d}" / "model.safetensors")
    return {name: tensor.numpy().tobytes() for name, tensor in tensors.items()}


@pytest.fixture(scope="module")
def uninterrupted(tmp_path_factory: pytest.TempPathFactory, batches: list[TrainGroup]) -> tuple[Path, ScriptedFeed]:
    folder, feed = tmp_path_factory.mktemp("uninterrupted"), ScriptedFeed(batches)
    learner(folder, feed).run()
    return folder, feed


def test_what_a_dead_learner_had_trained_on_is_trained_on_again_bit_for_bit(
    tmp_path: Path, batches: list[TrainGroup], uninterrupted: tuple[Path, ScriptedFeed]
) -> None:
    whole, feed = uninterrupted
    before = died(tmp_path, batches)
    after = ScriptedFeed(batches, next_step=EVERY, settled=DIES_AT, final=False)
    learner(tmp_path, after).run()
    assert weights(tmp_path, STEPS) == weights(whole, STEPS)
    assert weights(tmp_path, STEPS) != weights(tmp_path, 2 * EVERY)
    checksums = [p.weights.checksum for p in feed.published]
    assert [p.weights.checksum for p in before.published] == checksums[: DIES_AT + 1]
    # The first thing published is the model that the dead learner had published last, as a new version.
    assert [p.weights.checksum for p in after.published] == checksums[DIES_AT:]
    assert [(p.step, p.weights.version) for p in after.published] == [(5, 6), (6, 7), (7, 8)]


def test_muon_and_an_average_of_the_weights_survive_a_death_bit_for_bit(
    tmp_path: Path, batches: list[TrainGroup]
) -> None:
    """Checkpoints hold the average, and so does what is published last; training continues with its own weights."""
    more = {"optimizer": "muon", "muon_lr": 1e-2, "average": 0.9}
    whole, feed = tmp_path / "whole", ScriptedFeed(batches)
    learner(whole, feed, **more).run()
    again = tmp_path / "again"
    died(again, batches, **more)
    after = ScriptedFeed(batches, next_step=EVERY, settled=DIES_AT)
    learner(again, after, **more).run()
    assert weights(again, STEPS) == weights(whole, STEPS)
    assert [p.weights.checksum for p in after.published] == [p.weights.checksum for p in feed.published][DIES_AT:]
    last = {name: tensor.numpy().tobytes() for name, tensor in load_file(feed.published[-1].weights.path).items()}
    assert last == weights(whole, STEPS)
    plain = tmp_path / "plain"
    learner(plain, ScriptedFeed(batches), **{**more, "average": 0.0}).run()
    assert weights(plain, STEPS) != weights(whole, STEPS)


def test_an_average_can_begin_at_a_checkpoint_that_has_none(tmp_path: Path, batches: list[TrainGroup]) -> None:
    died(tmp_path, batches)
    learner(tmp_path, ScriptedFeed(batches, next_step=EVERY, settled=DIES_AT, final=False), average=0.5).run()
    assert weights(tmp_path, STEPS) != weights(tmp_path, 2 * EVERY)


def test_weights_of_every_second_batch_have_the_number_that_batches_before_were_promised(
    tmp_path: Path, batches: list[TrainGroup]
) -> None:
    feed = ScriptedFeed(batches)
    learner(tmp_path, feed, publish_every=2).run()
    assert [(p.step, p.weights.version) for p in feed.published] == [(0, 0), (2, 1), (4, 2), (6, 3), (7, 4)]
    assert [done.version for done in feed.done] == [1, 1, 2, 2, 3, 3, 4]


def test_batches_that_are_settled_are_not_reported_again(tmp_path: Path, batches: list[TrainGroup]) -> None:
    died(tmp_path, batches)
    feed = ScriptedFeed(batches, next_step=EVERY, settled=DIES_AT)
    learner(tmp_path, feed).run()
    assert [(done.step, done.version) for done in feed.done] == [(5, 7), (6, 8)]
    assert feed.checkpointed == [(3, 6), (6, 7)]


def test_a_learner_that_died_before_its_first_checkpoint_begins_again(
    tmp_path: Path, batches: list[TrainGroup], uninterrupted: tuple[Path, ScriptedFeed]
) -> None:
    whole, _ = uninterrupted
    feed = ScriptedFeed(batches, dies_at=2)
    with pytest.raises(Killed):
        learner(tmp_path, feed).run()
    again = ScriptedFeed(batches, next_step=0, settled=2)
    learner(tmp_path, again).run()
    assert weights(tmp_path, STEPS) == weights(whole, STEPS)
    assert (again.published[0].step, again.published[0].weights.version) == (2, 3)


def saved_after(*steps: int) -> list[Checkpoint]:
    return [Checkpoint(path=Path(f"step-{step}"), step=step, version=step) for step in steps]


def test_a_learner_with_checkpoints_does_not_begin_again_because_the_allocator_has_lost_its_state() -> None:
    with pytest.raises(ModelError, match=r'knows of 0 batches, .* saved after 4: .* with model\.path = "step-8"$'):
        history(saved_after(8, 4), start=0, committed=0)
    with pytest.raises(ModelError, match="continues from batch 4, for which there is no checkpoint"):
        history(saved_after(8, 6), start=4, committed=7)
    assert history(saved_after(8, 4), start=4, committed=6) == saved_after(4)
    assert history(saved_after(1), start=0, committed=0) == []  # trained on, and killed before the allocator knew


def test_a_version_is_named_only_when_the_one_before_is_announced(uninterrupted: tuple[Path, ScriptedFeed]) -> None:
    """A step may be reported while its weights are being written, but never two steps ahead of them."""
    _, feed = uninterrupted
    announced = -1
    for message in feed.said:
        if isinstance(message, Published):
            assert message.weights.version == announced + 1
            announced += 1
        elif isinstance(message, StepDone):
            assert message.version <= announced + 1
    assert announced == STEPS


def test_weights_that_cannot_be_written_end_the_learner(tmp_path: Path, batches: list[TrainGroup]) -> None:
    (tmp_path / "weights").write_bytes(b"")
    feed = ScriptedFeed(batches)
    with pytest.raises(WeightsError, match="cannot be written"):
        learner(tmp_path, feed).run()


def test_weights_after_a_skipped_last_batch_can_still_be_the_best(tmp_path: Path, batches: list[TrainGroup]) -> None:
    silent = msgspec.structs.replace(batches[-1], rollouts=())
    with closing(learner(tmp_path, ScriptedFeed([*batches[:-1], silent]))) as whole:
        whole.run()
    assert any((tmp_path / "weights").glob(f"evaluated-{STEPS:06d}-*.safetensors"))
