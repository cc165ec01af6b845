"""Which checkpoints are saved and kept, with a clock that each batch advances."""

import json
import re
import shutil
from contextlib import closing
from types import SimpleNamespace

import pytest

from gvm_stream.common.files import checkpoint_folders
from gvm_stream.config.file import parse_config
from gvm_stream.learner import loop
from gvm_stream.learner.checkpoints import save_and_load, schedule
from gvm_stream.learner.checkpoints.retention import retention_notice
from tests.support.learner_deaths import EVERY, STEPS, batches, learner
from tests.support.scripted_feed import ScriptedFeed

__all__ = ["batches"]  # a fixture

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is disabled, unavailable or uninitialized")


@pytest.fixture
def run(tmp_path, batches, monkeypatch):
    def at_pace(batch_s, full=False, start=0, final=False, **keys):
        feed = ScriptedFeed(batches, start, start, final=final)
        for module in (schedule, loop):
            monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: batch_s * len(feed.done)))
        with closing(learner(tmp_path, feed, **keys)) as one:
            if full:
                monkeypatch.setattr(save_and_load.shutil, "disk_usage", lambda _: SimpleNamespace(free=0))
            one.run()
        return feed

    return at_pace


@pytest.mark.parametrize(
    ("batch_s", "keys", "saved"),
    [
        (1, {}, [3, 6, 7]),
        (600, {}, [2, 3, 5, 6, 7]),
        (1000, {}, [*range(1, 8)]),
        (1000, {"checkpoint_s": 0}, [3, 6, 7]),
    ],
)
def test_a_checkpoint_is_saved_before_25_minutes_have_passed(run, batch_s, keys, saved):
    assert [steps[-1] for steps in run(batch_s, **keys).checkpointed] == saved


def test_timed_checkpoints_give_way_to_those_that_the_user_keeps(run):
    assert run(1000, keep_checkpoints=3).checkpointed[-1] == (3, 6, 7)


def test_without_room_the_run_warns_and_continues(run):
    feed = run(1000, full=True)
    assert [steps[-1] for steps in feed.checkpointed] == [3, 6, 7]
    assert "no room for a checkpoint every learner.checkpoint_s = 1500 s" in feed.done[-1].stats.warning


def kept(folder):
    return [step for step, _ in checkpoint_folders(folder / "checkpoints")]


def test_a_resumed_run_knows_which_checkpoints_were_timed(run, tmp_path):
    run(1000, steps=3, keep_checkpoints=9)
    assert kept(tmp_path) == [2, 3]
    run(1, start=3, keep_checkpoints=9)
    assert kept(tmp_path) == [3, 6, 7]


@pytest.mark.parametrize(
    ("keys", "left"),
    [
        ({}, [7]),
        ({"keep_checkpoints": 0}, [3, 6, 7]),
        ({"keep_checkpoints": 0, "keep_every": 2}, [2, 4, 6, 7]),
        ({"keep_checkpoints": 2, "keep_every": 5}, [5, 7]),
    ],
)
def test_a_finished_run_has_the_checkpoints_that_were_asked_for_and_its_spool_only_the_newest(
    run, tmp_path, keys, left
):
    assert run(1000, final=True, **keys).checkpointed[-1] == (6, 7)
    assert kept(tmp_path) == left


def test_kept_checkpoints_outlast_an_extension_another_interval_and_the_loss_of_their_optimiser(run, tmp_path):
    run(1, final=True, steps=3, keep_checkpoints=0, keep_every=2)
    shutil.rmtree(tmp_path / "checkpoints" / "step-000002" / "trainer")
    run(1, final=True, start=3, keep_checkpoints=0, keep_every=5)
    assert kept(tmp_path) == [2, 3, 5, 7]


def announced(folder, limit_given=False, **keys):
    """Return the steps that a resume says it will delete."""
    raw = {"run": {"dir": str(folder), "steps": STEPS}, "model": {"path": "-"}, "data": {"train": "-"}}
    config = parse_config(raw | {"learner": keys | {"checkpoint_every": EVERY}}, "")
    notice = retention_notice(config, given=limit_given)
    return [int(step) for step in re.findall(r"step-(\d+)", notice.partition(" deletes ")[2])]


@pytest.mark.parametrize(
    ("first", "then", "left"),
    [
        ({"keep_checkpoints": 0}, {}, [3, 4, 7]),
        ({"keep_checkpoints": 5}, {}, [3, 4, 7]),
        ({"keep_every": 2}, {"keep_every": 3}, [2, 4, 6, 7]),
        ({"keep_checkpoints": 0, "keep_every": 2}, {"limit_given": True}, [7]),
        ({"keep_checkpoints": 0, "keep_every": 1}, {"limit_given": True, "keep_every": 4}, [4, 7]),
        ({"keep_checkpoints": 0, "keep_every": 1}, {"keep_checkpoints": 4}, [3, 4, 6, 7]),
    ],
)
def test_a_resume_deletes_what_was_saved_to_stay_only_on_a_given_limit_and_names_it(run, tmp_path, first, then, left):
    run(1, final=True, steps=4, **first)
    before, named = kept(tmp_path), announced(tmp_path, **then)
    run(1000, final=True, start=4, **then)
    assert kept(tmp_path) == left
    assert named == [step for step in before if step not in left]


def test_further_resumes_keep_what_the_first_has_kept_but_a_run_with_the_defaults_only_its_last(run, tmp_path):
    for start, keys, left in [(0, {}, [1]), (1, {}, [2]), (2, {"keep_checkpoints": 0}, [2, 3]), (3, {}, [2, 3, 4])]:
        run(1, final=True, start=start, steps=start + 1, **keys)
        assert kept(tmp_path) == left
    run(1, final=True, start=4)
    assert kept(tmp_path) == [2, 3, 4, 7]


def test_checkpoints_that_do_not_say_why_they_were_saved_stay(run, tmp_path):
    """Earlier releases mark none without keep_every, and a user may keep only the weights."""
    run(1, steps=4, keep_checkpoints=0, keep_every=1)
    (tmp_path / "checkpoints/step-000001/state.json").unlink()
    (tmp_path / "checkpoints/step-000002/state.json").write_text(json.dumps({"step": 2, "version": 2}))
    (tmp_path / "checkpoints/step-000003/state.json").write_text(json.dumps({"step": 3, "version": 3, "timed": True}))
    run(1, final=True, start=4)
    assert kept(tmp_path) == [1, 2, 4, 7]
