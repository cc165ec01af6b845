"""Which run a call with `resume=True` continues with, and what a refused call leaves."""

from __future__ import annotations

import json
import shutil

import pytest

import gvm_stream
from gvm_stream.api.calls import CALL, Match, call_of
from gvm_stream.api.settings import new_config, resumed_config
from gvm_stream.api.staging import InputFiles
from gvm_stream.broker.resume.allowed_changes import SPOOL, check_resume, nothing_left
from gvm_stream.config.dotted_keys import nested, values_of
from gvm_stream.config.file import load_config, written
from gvm_stream.errors import GvmStreamError
from tests.support import ROOT, forks
from tests.support.stream_processes import few_rows, free_address

pytestmark = pytest.mark.stream

EXAMPLE = ROOT / "examples" / "arithmetic"
LINES = (EXAMPLE / "train.jsonl").read_text().splitlines(keepends=True)


def reward_with(marker):
    def correct(response, answer):
        return float(response.endswith(marker + answer))

    return correct


@forks.quick_start()
def call(root, **changes):
    config = {"metrics.port": 0, "eval.prompts": 4, "stream.address": free_address()}
    given = {"model": EXAMPLE / "model", "data": root / "rows.jsonl", "reward": reward_with("####"), "recipe": "rloo"}
    given |= {"max_tokens": 60, "prompts_per_step": 4, "lr": 1e-5, "epochs": 0.04, "resume": True}
    return gvm_stream.train(**given | changes, output_dir=root / "runs" / "a", config=config)


def files(folder):
    return {path: (path.stat().st_mtime_ns, path.read_bytes()) for path in folder.rglob("*") if path.is_file()}


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    """Has the finished run of `call` in runs/a-2, and one of another recipe in runs/a."""
    root = tmp_path_factory.mktemp("calls")
    (root / "rows.jsonl").write_text("".join(LINES[:200]))
    first = call(root).run_dir
    shutil.copytree(first, first.with_name("a-2"))
    for name in ("config.json", "allocator/config.json", CALL):
        own = first.with_name("a-2") / name
        own.write_text(own.read_text().replace("/runs/a", "/runs/a-2"))
        (first / name).write_text(
            (first / name)
            .read_text()
            .replace('recipe": "rloo', 'recipe": "grpo')
            .replace('recipe":"rloo', 'recipe":"grpo')
        )
    return root


def test_calls_with_resume_get_their_own_run_or_change_nothing(root):
    """One test, because the runs take seconds and its last part changes them."""
    other = root / "other.jsonl"
    other.write_text("".join(LINES[200:400]))
    for recorded in (True, False):  # a run of 569f97a has no record of its call
        record = (root / "runs" / "a-2" / CALL).read_bytes()
        if not recorded:
            (root / "runs" / "a-2" / CALL).unlink()
        before = files(root / "runs")
        assert call(root).run_dir.name == "a-2"
        for changes, words in (
            ({"model": EXAMPLE / "teacher"}, "another model"),
            ({"data": other}, "other rows in data"),
            ({"data": [json.loads(line) for line in LINES[:100]]}, "other rows in data"),
            *[({"data": root / "gone.jsonl"}, "there is no file .*gone.jsonl' for data.train")] * recorded,
            ({"recipe": "dapo"}, r"another run.recipe \(\"dapo\", not \"rloo\"\)"),
            ({"seed": 5, "epochs": 1}, "another run.seed"),
            ({"lr": 1e-4}, "already done.* changes learner.lr"),
            ({"epochs": 1, "learning_rate": -1, "lr": None, "reward": reward_with("=")}, "learner.lr = -1 in the call"),
            *[({"reward": reward_with("=")}, "changes the code of the reward functions")] * recorded,
        ):
            with pytest.raises(GvmStreamError, match=words):
                call(root, **changes)
        (root / "rows.jsonl").write_text(other.read_text())
        with pytest.raises(GvmStreamError, match="other rows in data"):
            call(root)
        (root / "rows.jsonl").write_text("".join(LINES[:200]))
        assert files(root / "runs") == before
        (root / "runs" / "a-2" / CALL).write_bytes(record)

    first = files(root / "runs" / "a")
    moved = (root / "rows.jsonl").rename(root / "moved.jsonl")
    assert call(root, data=moved).run_dir.name == "a-2"
    report = call(root, data=moved, epochs=None, lr=None, steps=4).report
    assert (report["steps"], report["config"]["run"]["epochs"]) == (4, 0)
    assert report["config"]["learner"]["lr"] == "auto"  # as a call without it gets
    assert files(root / "runs" / "a") == first


@pytest.mark.usefixtures("quick_start")
def test_an_extended_run_with_other_settings_keeps_its_evaluations(tmp_path):
    def train(**keys):
        config = {"metrics.port": 0, "stream.address": free_address(), "sampling.max_tokens": 4}
        return gvm_stream.train(
            EXAMPLE / "model", EXAMPLE / "train.jsonl", output_dir=tmp_path / "run", resume=True, config=config, **keys
        ).report

    first, second = train(steps=1, prompts_per_step=8), train(steps=2, prompts_per_step=16)
    assert second["config"]["eval"] == first["config"]["eval"]
    assert second["heldout_before"] == first["heldout_before"]


@pytest.mark.parametrize(
    ("changes", "following"),
    [
        ({"eval.temperature": 0.7}, {"eval.greedy": False}),
        ({"learner.lr": 1e-6}, {}),
        ({"allocation.rollouts_per_prompt": 8}, {}),
        ({"learner.advantage": "grpo"}, {"learner.advantage_options": {}}),
        ({"learner.mini_batches": 16}, {}),
    ],
)
def test_a_run_of_an_earlier_recipe_keeps_the_keys_that_a_changed_call_does_not_concern(tmp_path, changes, following):
    first = {"model.path": str(EXAMPLE / "model"), "data.train": few_rows("train"), "run.dir": str(tmp_path)}
    first |= {"run.recipe": "recommended", "sampling.max_tokens": 60, "learner.mini_batches": 2}
    inputs = InputFiles(tmp_path)
    stored = values_of(new_config(first | {"run.recipe": "recommended-4"}, inputs, [])) | {
        "run.recipe": "recommended",
        "allocation.options": {"focus": 1.0, "choose_size": True},
        "allocation.rollouts_per_prompt": 4,
        "allocation.prompts_per_step": 16,
        "learner.advantage": "allocated",
        "learner.advantage_options": {"failed": 0.0},
        "allocation.cost": "seconds",
        "learner.lr": 3e-5,
    }
    expected = stored | {"run.recipe": "recommended-2"} | changes | following
    assert resumed(stored, first, changes, tmp_path) == expected


@pytest.mark.parametrize("recipe", ["single", "recommended-4"])
def test_a_call_without_a_recipe_keeps_the_one_that_its_release_chose(tmp_path, recipe):
    first = {"model.path": str(EXAMPLE / "model"), "data.train": few_rows("train"), "run.dir": str(tmp_path)}
    stored = values_of(new_config(first | {"run.recipe": recipe}, InputFiles(tmp_path), []))
    change = {"sampling.max_tokens": 70}
    assert resumed(stored, first, change, tmp_path) == stored | change


def resumed(stored, first, changes, folder):
    (folder / "config.json").write_text(json.dumps(nested(stored)))
    (folder / SPOOL).parent.mkdir()
    (folder / SPOOL).touch()
    match = Match(folder, call_of(first, "", folder), [*changes], [])
    return values_of(resumed_config(first | changes, match, InputFiles(folder), []))


@pytest.mark.parametrize(("recipe", "steps"), [("recommended", 4), ("recommended-4", 2), ("single", 8)])
def test_a_rate_that_is_given_on_a_resume_changes_no_other_key(tmp_path, monkeypatch, recipe, steps):
    monkeypatch.setattr("gvm_stream.runner.setup.decisions.TINY", 0)
    first = {"model.path": str(EXAMPLE / "model"), "data.train": few_rows("train"), "run.dir": str(tmp_path)}
    first |= {"run.recipe": recipe, "sampling.max_tokens": 12, "learner.device": "cpu", "producer.device": "cpu"}
    inputs, rate = InputFiles(tmp_path), {"learner.lr": 1e-6}
    stored = values_of(new_config(first, inputs, []))
    assert stored["learner.mini_batches"] == steps
    assert resumed(stored, first, rate, tmp_path) == stored | rate


def test_data_that_the_run_refuses_leave_no_folder(tmp_path):
    (tmp_path / "rows.jsonl").write_text("".join(LINES[:200]))
    with pytest.raises(GvmStreamError, match="no usable held-out row"):
        call(tmp_path, eval_data=[{"prompt": "", "answer": "1"}])
    assert [path.name for path in tmp_path.iterdir()] == ["rows.jsonl"]


def test_a_copied_run_has_its_own_inputs_and_a_failed_extension_is_not_taken_for_done(root, tmp_path):
    copy = shutil.copytree(root / "runs" / "a", tmp_path / "copy")
    longer = load_config(copy, {"run.epochs": 1})
    assert longer.verifier.function == f"{copy}/inputs/rewards.py:correct"
    assert check_resume(longer, copy) == ["run.epochs = 1.0 instead of 0.04"]
    (copy / "config.json").write_bytes(written(longer))
    assert not nothing_left(longer, copy)
