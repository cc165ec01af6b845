"""What is left on the disk when a run has ended: the last checkpoint, the best model and one published version."""

from __future__ import annotations

import math
import os
from itertools import permutations
from pathlib import Path

import pytest

from gvm_stream.broker.history.record import Record
from gvm_stream.config import EvalSection
from gvm_stream.learner.checkpoints.best_model import BestModel, BestState, best_state
from gvm_stream.runner.export import checkpoint_of
from gvm_stream.stream.protocol.messages import Evaluated
from gvm_stream.stream.weights.publish import delete_old_versions, published_versions
from tests.support.plain import plain_settings
from tests.support.report_samples import eval_row


def best_model(run: Path) -> BestModel:
    (run / "weights").mkdir(parents=True, exist_ok=True)
    return BestModel(
        run, plain_settings(EvalSection, every_steps=10), 25, lambda folder: (folder / "config.json").touch()
    )


def publish(best: BestModel, run: Path, step: int, version: int = 0) -> None:
    path = run / "weights" / f"v{version or step:08d}.safetensors"
    path.write_text(f"weights {version or step}")
    best.published(step, path)
    path.unlink()  # as when newer versions have replaced it


def kept(run: Path) -> str:
    return (run / "checkpoints" / "best" / "model.safetensors").read_text()


def held(run: Path) -> list[int]:
    return sorted(int(path.name.split("-")[1]) for path in (run / "weights").glob("evaluated-*"))


def test_an_adapter_leaves_no_file_by_which_it_would_pass_for_a_whole_model(tmp_path: Path) -> None:
    def write_adapter(weights: Path, folder: Path) -> bool:
        (folder / "adapter_config.json").touch()
        return True

    of_adapters = BestModel(tmp_path, plain_settings(EvalSection, every_steps=10), 25, id, write_adapter)
    for best, step in (best_model(tmp_path), 10), (of_adapters, 20):
        publish(best, tmp_path, step)
        best.evaluated(Evaluated(newest=step, best=step))
    assert {file.name for file in (tmp_path / "checkpoints/best").iterdir()} == {"adapter_config.json", "state.json"}


def test_the_best_evaluated_model_is_kept_although_its_version_is_gone(tmp_path: Path) -> None:
    best = best_model(tmp_path)
    for step in (0, 5, 10, 15, 20):
        publish(best, tmp_path, step)
    assert held(tmp_path) == [10, 20]
    best.evaluated(None)
    best.evaluated(Evaluated(newest=10, best=10))
    assert (kept(tmp_path), held(tmp_path)) == ("weights 10", [20])
    best = best_model(tmp_path)  # the learner was killed and restarted
    publish(best, tmp_path, 25)
    best.evaluated(Evaluated(newest=20, best=10))
    assert (kept(tmp_path), held(tmp_path)) == ("weights 10", [25])
    best.evaluated(Evaluated(newest=25, best=25))
    assert (kept(tmp_path), held(tmp_path)) == ("weights 25", [])
    assert (tmp_path / "checkpoints" / "best" / "state.json").read_text() == '{"step":25,"version":25,"last":true}'
    assert [path.name for path in (tmp_path / "checkpoints").iterdir()] == ["best"]


def test_last_weights_that_have_lost_are_kept_when_a_resume_finds_them_the_best_by_another_measure(tmp_path) -> None:
    best = best_model(tmp_path)
    for step in (10, 25):
        publish(best, tmp_path, step)
        best.evaluated(Evaluated(newest=step, best=10, best_version=10))
    publish(best, tmp_path, 25, version=26)
    best.evaluated(Evaluated(newest=25, best=25, best_version=25, superseded=25))
    assert (kept(tmp_path), held(tmp_path)) == ("weights 26", [])
    assert best_state(tmp_path / "checkpoints" / "best") == BestState(25, 25)
    assert (tmp_path / "checkpoints" / "best-000010" / "model.safetensors").read_text() == "weights 10"


@pytest.mark.parametrize("kept_before_the_restart", [False, True])
def test_weights_that_were_trained_again_do_not_replace_the_evaluated_ones(tmp_path, kept_before_the_restart) -> None:
    best, found = best_model(tmp_path), Evaluated(newest=10, best=10, best_version=11)
    publish(best, tmp_path, 10, version=10)
    publish(best, tmp_path, 10, version=11)
    best.evaluated(found if kept_before_the_restart else None)
    publish(best, tmp_path, 10, version=12)
    best.evaluated(found)
    assert (kept(tmp_path), held(tmp_path)) == ("weights 11", [])


@pytest.mark.parametrize("lost", [(), (10,), (20,), (25,), (10, 20), (10, 25), (20, 25)], ids=str)
def test_the_best_of_the_weights_that_are_not_lost_is_kept(tmp_path: Path, lost, caplog) -> None:
    for number, order in enumerate(permutations((0.2, 0.4, 0.6))):
        run, scores = tmp_path / str(number), dict(zip((10, 20, 25), order, strict=True))
        best, record = best_model(run), Record()
        for step, score in scores.items():
            if step not in lost:
                publish(best, run, step)
            record.evaluations.append(eval_row(step, score))
            caplog.clear()
            best.evaluated(record.best())
        left = max(scores.keys() - lost, key=scores.get)
        assert (kept(run), held(run)) == (f"weights {left}", [])
        assert ("are lost" in caplog.text) == (25 not in lost and scores[left] < 0.6)


def test_a_best_model_without_its_state_is_not_replaced_by_a_worse_one(tmp_path: Path) -> None:
    best = best_model(tmp_path)
    publish(best, tmp_path, 10)
    best.evaluated(Evaluated(newest=10, best=10))
    (tmp_path / "checkpoints" / "best" / "state.json").unlink()
    publish(best, tmp_path, 20)
    best.evaluated(Evaluated(newest=20, best=10, runners_up=((20, 20),)))
    assert (kept(tmp_path), held(tmp_path)) == ("weights 10", [])


def test_without_hard_links_the_weights_are_copied(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(source: Path, target: Path) -> None:
        raise PermissionError(1, "Operation not permitted")

    monkeypatch.setattr(os, "link", refuse)
    best = best_model(tmp_path)
    publish(best, tmp_path, 10)
    best.evaluated(Evaluated(newest=10, best=10))
    assert kept(tmp_path) == "weights 10"


def test_the_best_weights_are_the_newer_ones_of_two_equals_and_never_the_untrained() -> None:
    rows = [eval_row(0, 0.9), eval_row(10, 0.4), eval_row(20, math.nan), eval_row(30, 0.4), eval_row(40, 0.3)]
    others = ((10, 10), (40, 40))
    assert Record(evaluations=rows).best() == Evaluated(newest=40, best=30, best_version=30, runners_up=others)
    assert Record(evaluations=rows[:1]).best() is None


def test_one_published_version_is_left(tmp_path: Path) -> None:
    for version in (3, 9, 10):
        (tmp_path / f"v{version:08d}.safetensors").touch()
    delete_old_versions(tmp_path)
    assert published_versions(tmp_path) == [10]


def test_weights_that_an_earlier_release_has_held_become_the_best(tmp_path: Path) -> None:
    best = best_model(tmp_path)
    (tmp_path / "weights" / "evaluated-000010.safetensors").write_text("older")
    best.evaluated(Evaluated(newest=10, best=10, best_version=7))
    assert kept(tmp_path) == "older"


def test_the_best_model_of_an_earlier_measure_is_set_aside(tmp_path: Path) -> None:
    best = best_model(tmp_path)
    for step, superseded in ((10, 0), (20, 10), (25, 10)):
        publish(best, tmp_path, step)
        best.evaluated(Evaluated(newest=step, best=step, best_version=step, superseded=superseded))
    found = {path.parent.name: path.read_text() for path in tmp_path.glob("checkpoints/*/model.safetensors")}
    assert found == {"best-000010": "weights 10", "best": "weights 25"}


@pytest.mark.parametrize(
    ("step", "version", "averaged", "exported"),
    [(10, 10, False, "step-000010"), (10, 12, False, "best"), (10, 10, True, "best"), (25, 25, True, "step-000025")],
)
def test_a_checkpoint_is_exported_as_the_best_only_with_the_evaluated_weights(
    tmp_path, step, version, averaged, exported
):
    best = best_model(tmp_path)
    publish(best, tmp_path, step)
    best.evaluated(Evaluated(newest=step, best=step, best_version=step))
    (saved := tmp_path / "checkpoints" / f"step-{step:06d}").mkdir()
    (saved / "state.json").write_text(f'{{"step": {step}, "version": {version}}}')
    assert checkpoint_of(tmp_path, best=True, averaged=averaged).name == exported
