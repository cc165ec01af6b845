"""Rows that are added to the data of a run join its prompts, and change none of them."""

import json
import random

import pytest
from msgspec.structs import replace

from gvm_stream.config import DataSection
from gvm_stream.config.data import TrainSet
from gvm_stream.errors import DataError
from gvm_stream.tasks.data.added_rows import counterparts, extended, held_out_as_stored
from gvm_stream.tasks.data.prepare import load_tokenizer, prepare_prompts
from gvm_stream.tasks.data.prompts import Prompt
from tests.support import ROOT


def rows(first, end):
    return [{"prompt": f"{n}+1=", "answer": str(n + 1), "kind": "ab"[n % 2]} for n in range(first, end)]


@pytest.fixture(scope="module")
def tokenizer():
    return load_tokenizer(str(ROOT / "examples" / "arithmetic" / "model"))


@pytest.fixture
def write(tmp_path):
    def file(name, content):
        (tmp_path / name).write_text("".join(f"{json.dumps(row)}\n" for row in content))
        return str(tmp_path / name)

    return file


@pytest.fixture
def prepare(tokenizer):
    return lambda data: prepare_prompts(data, tokenizer, end_tokens=(0,))


@pytest.fixture
def extend(prepare):
    return lambda stored, data: extended(stored, prepare(replace(data, heldout="", heldout_share=0)), data)


@pytest.fixture
def data(write):
    return DataSection(train=write("train.jsonl", rows(0, 60)), format="raw", heldout_share=0.25)


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("own_heldout", [False, True])
def test_rows_join_from_any_place_and_no_held_out_one_does(write, prepare, extend, data, own_heldout, seed):
    data = replace(data, heldout=write("heldout.jsonl", rows(50, 70))) if own_heldout else data
    stored, content = prepare(data), rows(0, 60)
    for first in (100, 200):
        twin = {"prompt": f"{stored.heldout[first // 100].text}{' ' * (first // 100)}", "answer": "0"}
        content += [*rows(first, first + 40), twin, *rows(3, 4)]
        random.Random(seed).shuffle(content)
        write("train.jsonl", content)
        now = extend(stored, data)
        added = now.train[len(stored.train) :]
        assert (now.train[: len(stored.train)], now.heldout) == (stored.train, stored.heldout)
        assert {(one.text, one.labels) for one in added} == {
            (row["prompt"], (row["kind"],)) for row in rows(first, first + 40)
        }
        assert len({one.id for one in now.train}) == len(now.train) == len(stored.train) + 40
        assert content.index(twin) + 1 in [bad.row for bad in now.bad_rows if bad.problem == "heldout_in_train"]
        assert extend(now, data) == now
        stored = now


@pytest.mark.parametrize("split", ["train", "heldout"])
@pytest.mark.parametrize("change", [{"answer": "0"}, {"prompt": "1+1+1="}, None])
def test_a_changed_or_removed_row_is_named(write, prepare, extend, data, split, change):
    stored, content = prepare(data), rows(0, 70)
    prompt = getattr(stored, split)[2]
    position = [row["prompt"] for row in content].index(prompt.text)
    content[position : position + 1] = [content[position] | change] if change else []
    write("train.jsonl", content)
    with pytest.raises(DataError, match=f"1 of the run's 60 prompts are gone or different, such as {prompt.id}, "):
        extend(stored, data)


def test_a_file_becomes_one_of_several_sets(write, prepare, extend, data):
    sets = {"new": TrainSet(path=write("new.jsonl", rows(55, 70))), "old": TrainSet(path=data.train)}
    stored = prepare(data)
    now = extend(stored, replace(data, train="", train_sets=sets))
    assert [one.id for one in now.train[len(stored.train) :]] == [f"train-new-{row}" for row in range(6, 16)]
    assert now.unnamed_set == "old"


def test_an_evaluation_takes_none_of_the_added_rows_for_held_out(write, prepare, extend, data):
    stored = prepare(data)
    write("train.jsonl", rows(100, 160) + rows(0, 60))
    fresh = prepare(data)
    assert len(fresh.heldout) > len(stored.heldout)
    found = held_out_as_stored(extend(stored, data), fresh, data)
    assert [(one.id, one.text) for one in found] == [(one.id, one.text) for one in stored.heldout]


@pytest.mark.parametrize(("columns", "same"), [({"a": 1, "b": 2}, True), ({"a": 2}, False)])
def test_the_columns_that_the_reward_has_taken_belong_to_a_row(columns, same):
    stored = Prompt(id="train-1", text="?", tokens=b"", answer="", columns=json.dumps({"a": 1}))
    assert bool(counterparts([stored], [replace(stored, columns=json.dumps(columns))])) == same
