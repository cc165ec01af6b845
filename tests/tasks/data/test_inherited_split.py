"""A run that starts from another holds out what that one has, and nothing that an ancestor has trained on."""

import json
import shutil
from pathlib import Path

import pytest

from gvm_stream.config.dotted_keys import nested
from gvm_stream.config.file import parse_config, written
from gvm_stream.learner.checkpoints.model_card import trained_files
from gvm_stream.models.files import RECORD
from gvm_stream.runner.own_models import keep_models
from gvm_stream.tasks.data import environment_tasks, prepare
from gvm_stream.tasks.data.prompt_store import describe, load_prompt_set
from gvm_stream.tasks.environments.messages import Task, Tasks
from tests.support.init_command import MODEL


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def rows(name, numbers):
    lines = (json.dumps({"prompt": f"{number}+1=", "answer": str(number + 1), "id": name}) for number in numbers)
    Path(f"{name}.jsonl").write_text("\n".join(lines))
    return f"{name}.jsonl"


def run(name, model, numbers=None, **keys):
    """Leave the folder of a run with a checkpoint, and return its prompts."""
    folder = Path(name).absolute()
    given = {"model.path": str(model), "run.dir": str(folder), "data.format": "raw"}
    given |= {"data.max_prompt_tokens": 64, "sampling.max_tokens": 8}
    given |= {"data.train": rows(name, numbers)} if numbers else {}
    config = keep_models(parse_config(nested(given | {k.replace("__", "."): v for k, v in keys.items()}), "test"))
    shutil.copytree(MODEL, folder / "checkpoints" / "step-000001")
    (folder / "config.json").write_bytes(written(config))
    assert prepare.main([str(folder / "config.json"), str(folder / "prompts.msgpack")]) == 0
    return load_prompt_set(folder / "prompts.msgpack")


def answers(prompts):
    return {int(prompt.answer) - 1 for prompt in prompts}


@pytest.mark.parametrize("share", [1 / 16, 1 / 2])
@pytest.mark.parametrize("model", ["parent", "parent/checkpoints/step-000001"])
def test_a_child_holds_out_the_rows_of_its_parent_whatever_its_share(model, share):
    parent = run("parent", MODEL, range(100), data__heldout_share=1 / 4)
    child = run("child", model, range(99, -1, -1), data__heldout_share=share)
    assert answers(child.heldout) == answers(parent.heldout) != set()


def test_only_new_rows_are_split_in_every_generation_without_the_earlier_runs():
    by_hash = answers(run("alone", MODEL, range(300), data__heldout_share=1 / 2).heldout)
    parent = run("parent", MODEL, range(100), data__heldout_share=1 / 8)
    child = run("child", "parent", range(50, 200), data__heldout_share=1 / 4)
    shutil.rmtree("parent")
    grandchild = run("grandchild", "child", range(300), data__heldout_share=1 / 2)
    new = by_hash & set(range(200, 300))
    assert answers(grandchild.heldout) == answers(parent.heldout) | answers(child.heldout) | new
    assert not answers(grandchild.heldout) & answers(parent.train + child.train)
    assert grandchild.trained_before == len(by_hash & answers(parent.train + child.train))


def test_a_run_from_the_copy_of_another_inherits_nothing_from_that_other():
    parent = run("parent", MODEL, range(100), data__heldout_share=1 / 4)
    run("child", "parent", range(100), data__heldout_share=0.0)
    sibling = run("sibling", next(Path("child/inputs").iterdir()), range(100))
    assert answers(sibling.heldout) == answers(parent.heldout)
    assert not run("grandchild", "child", range(100)).heldout


def test_a_reward_that_takes_other_columns_does_not_make_rows_new():
    Path("own.py").write_text("def reward(response, answer, id):\n    return 0.0\n")
    parent = run("parent", MODEL, range(100), data__heldout_share=1 / 8)
    reward = {"verifier__kind": "python", "verifier__function": f"{Path('own.py').absolute()}:reward"}
    child = run("child", "parent", range(100), data__heldout_share=1 / 2, data__heldout_by="columns", **reward)
    assert answers(child.heldout) == answers(parent.heldout)


def test_a_child_whose_rows_were_all_trained_on_says_why_it_evaluates_nothing():
    run("parent", MODEL, range(100), data__heldout=rows("other", range(100, 110)))
    child = run("child", "parent", range(100), data__heldout_share=1 / 4)
    assert (len(child.train), len(child.heldout)) == (100, 0)
    assert "that leaves none to evaluate on, so give new rows as data.heldout" in describe(child)


def test_given_heldout_rows_that_the_parent_has_trained_on_are_counted():
    run("parent", MODEL, range(100), data__heldout_share=0.0)
    child = run("child", "parent", range(200, 300), data__heldout=rows("other", range(93, 110)))
    assert (len(child.heldout), child.trained_on) == (17, 7)


def test_the_tasks_of_an_environment_keep_their_side(monkeypatch):
    def with_tasks(count):
        messages = [[{"role": "user", "content": f"{number}+1="}] for number in range(count)]
        tasks = [Task(messages=one, answer=str(number + 1), key=str(number)) for number, one in enumerate(messages)]
        monkeypatch.setattr(environment_tasks, "read_tasks", lambda _: Tasks(train=tasks, heldout=[]))

    keys = {"environment__id": "sums", "data__format": "chat", "data__chat_template": "{{ messages[0].content }}"}
    with_tasks(40)
    parent = run("parent", MODEL, data__heldout_share=1 / 8, **keys)
    with_tasks(80)
    child = run("child", "parent", data__heldout_share=1 / 2, **keys)
    assert answers(child.heldout) & set(range(40)) == answers(parent.heldout) < answers(child.heldout)


def test_the_model_card_of_a_child_names_the_checkpoint_of_its_parent():
    run("parent", MODEL, range(20))
    config = parse_config({"model": {"path": "parent"}, "run": {"dir": "child"}, "data": {"train": "x"}}, "test")
    record = json.loads(trained_files(keep_models(config), Path("child"))[RECORD])
    assert Path(record["base_model"]).resolve() == Path("parent/checkpoints/step-000001").resolve()
