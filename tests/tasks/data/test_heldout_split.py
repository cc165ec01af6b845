"""Which rows are held out if they share their prompts, with the keys that `init` chooses and with the defaults."""

import json
import zlib
from collections import Counter

import pytest
from msgspec.structs import replace

from gvm_stream.commands.verify.dataset import check_rows
from gvm_stream.config import DataSection
from gvm_stream.errors import ConfigError
from gvm_stream.runner.setup.decisions import decide
from gvm_stream.tasks.data.heldout_split import heldout_share
from gvm_stream.tasks.data.prompts import Prompt
from tests.support.code_data import prepared
from tests.support.init_command import MODEL


@pytest.fixture
def decided(tmp_path):
    def written(name, rows):
        (tmp_path / name).write_text("".join(json.dumps(row) + "\n" for row in rows))
        return str(tmp_path / name)

    def config(train, heldout=(), *given, column="secret"):
        (tmp_path / "own.py").write_text(f"def reward(response, {column}):\n    return float(response == {column})\n")
        keys = [f"verifier.function={tmp_path}/own.py:reward", *given]
        keys += [f"data.heldout={written('heldout.jsonl', heldout)}"] if heldout else []
        return decide(str(MODEL), written("train.jsonl", train), keys).config()

    return config


def rows(prompts, values, column="secret"):
    return [{"prompt": f"{prompt}=", column: str(value)} for prompt in range(prompts) for value in values]


def by_default(config):
    return replace(config, data=replace(config.data, heldout_by="auto", heldout_share=1 / 16))


@pytest.mark.parametrize("heldout", [0, 3])
def test_one_repeated_prompt_fills_batches_and_is_evaluated_only_on_request(decided, heldout):
    config = decided(rows(1, [1] * 100), rows(1, [1] * heldout))
    assert config.evaluates == bool(heldout)
    assert config.allocation.prompts_per_step * config.allocation.usual_group == 64
    for found in map(prepared, (config, by_default(config))):
        assert (len(found.train), len(found.heldout), found.trained_on) == (100, heldout, heldout)
    assert not check_rows(config).refused


@pytest.mark.parametrize(("prompts", "column"), [(1, "secret"), (2, "secret"), (1, "answer")])
def test_rows_that_differ_in_what_the_reward_reads_are_split_by_it(decided, prompts, column):
    found = prepared(decided(rows(prompts, range(100), column), column=column))
    assert len(found.train) + len(found.heldout) == 100 * prompts
    assert 12 <= len(found.heldout) <= 40
    assert (len({one.text for one in found.train}), found.trained_on) == (prompts, 0)


@pytest.mark.parametrize(("prompts", "keys"), [(1, by_default), (3, lambda config: config)])
def test_only_the_rows_that_equal_held_out_ones_are_left_out(decided, prompts, keys):
    config = keys(decided(rows(prompts, range(10)), rows(1, range(8, 14))))
    assert [bad.row for bad in prepared(config).bad_rows] == [bad.row for bad in check_rows(config).refused] == [9, 10]


@pytest.mark.parametrize(("answers", "others", "kept"), [(100, 1, 101), (2, 40, 40)])
def test_a_prompt_with_several_answers_is_kept_if_it_makes_up_most_rows(decided, answers, others, kept):
    found = prepared(decided(rows(1, range(answers), "answer") + rows(1 + others, [1], "answer")[1:], column="answer"))
    assert len(found.train) + len(found.heldout) == kept


def test_a_few_repeated_tasks_are_told_that_batches_are_smaller_than_asked_for(tmp_path):
    (file := tmp_path / "rows.json").write_text(json.dumps(rows(4, [1] * 50, "answer")))
    keys = ["allocation.prompts_per_step=16", "allocation.rollouts_per_prompt=8", "data.heldout_share=0"]
    notes = " ".join(decide(str(MODEL), str(file), keys).notes)
    assert all(words in notes for words in ("repeat 4 tasks", "only 4 x 8 rollouts"))
    assert "at most once" not in " ".join(decide(str(MODEL), str(file), [*keys, "data.duplicates=keep"]).notes)


def test_one_data_set_given_twice_is_trained_on_and_said_to_be(decided):
    found = prepared(decided(rows(40, [1]), rows(40, [1])))
    assert (len(found.train), len(found.heldout), found.trained_on) == (40, 40, 40)


def with_system(text, system="1+1=2"):
    return [{"role": "system", "content": system}, {"role": "user", "content": text}]


@pytest.mark.parametrize("form", [with_system, lambda text: text + "\n", lambda text: " " + text])
def test_a_system_message_or_white_space_hides_no_held_out_question(decided, form):
    config = decided([row | {"prompt": form(row["prompt"])} for row in rows(30, [1])], rows(3, [1]))
    left_out = [(bad.row, bad.problem) for bad in prepared(config).bad_rows]
    assert left_out == [(bad.row, bad.problem) for bad in check_rows(config).refused]
    assert left_out == [(row, "heldout_in_train") for row in (1, 2, 3)]


def test_tasks_in_system_messages_differ_although_their_questions_are_equal(decided):
    tasks = [{"prompt": with_system(f"{i % 2}=", f"{i}+1"), "secret": "1"} for i in range(40)]
    found = prepared(decided(tasks[:36], [tasks[36]]))
    assert (len(found.train), found.trained_on) == (36, 0)


@pytest.mark.parametrize("form", ["system: {variant}\n\nuser: {task}=", "[image images/{task}.png]Is it {variant}?"])
def test_the_variants_of_a_question_and_the_questions_about_an_image_are_held_out_together(form):
    prompts = [
        Prompt(id=f"{task} {variant}", text=form.format(task=task, variant=variant), tokens=b"", answer="1")
        for task in range(200)
        for variant in range(3)
    ]
    held = heldout_share([prompts], DataSection(train="-", images=True, heldout_share=0.25))
    tasks = Counter(name.split()[0] for name in held)
    assert set(tasks.values()) == {3}
    assert 30 < len(tasks) < 70


def test_copies_of_questions_with_an_id_stay_on_one_side(decided):
    found = prepared(decided([row | {"answer": "1"} for row in rows(40, range(3))]))
    assert {one.text for one in found.train}.isdisjoint(one.text for one in found.heldout)


def test_a_stored_configuration_keeps_its_split_by_prompt(decided):
    found = prepared(by_default(decided(rows(64, range(3)))))
    held = [row["prompt"] for row in rows(64, range(3)) if zlib.crc32(row["prompt"].encode()) < 2**28]
    assert [one.text for one in found.heldout] == held != []


def test_a_share_of_zero_holds_nothing_out_and_allows_no_target(decided):
    found = prepared(decided(rows(64, [1]), (), "data.heldout_share=0"))
    assert (len(found.train), found.heldout) == (64, ())
    with pytest.raises(ConfigError, match=r"target_accuracy = 0\.5 needs held-out prompts"):
        decided(rows(1, [1]), (), "run.target_accuracy=0.5")
