"""The tasks `slots` and `calls`, on files of the original form with made-up content."""

from __future__ import annotations

import json

import pytest

from benchmarks.common.tasks import TASKS


@pytest.fixture
def folder(tmp_path):
    def request(*parts):
        return {
            "data": [{"text": one} if isinstance(one, str) else {"text": one[0], "entity": one[1]} for one in parts]
        }

    known = request("feed  the ", ("owl ", "animal_kind"))
    twice = request(("ant", "animal_kind"), " and ", ("bee", "animal_kind"))
    splits = {"train_Feed_full": [known, twice, request("feed a ", ("yak", "animal_kind"))], "validate_Feed": [known]}
    (tmp_path / "snips" / "Feed").mkdir(parents=True)
    for name, requests in splits.items():
        content = json.dumps({"Feed": requests}).encode().replace(b"feed a", b"feed \xed\xa0a")
        (tmp_path / "snips" / "Feed" / f"{name}.json").write_bytes(content)
    return tmp_path


def questions(rows):
    return sorted((row["prompt"][-1]["content"], row["answer"]) for row in rows)


def test_requests_become_questions_without_those_that_are_held_out(folder):
    train, heldout = TASKS["slots"].rows(folder)
    assert questions(train) == [('Request: "feed a yak"\nWhat is the animal kind?', "yak")]
    assert questions(heldout) == [('Request: "feed the owl"\nWhat is the animal kind?', "owl")]
    assert train[0]["prompt"][:-1] == heldout[0]["prompt"][:-1] != []


def test_a_call_earns_half_for_its_name_and_half_for_its_arguments(folder):
    (row,), _ = TASKS["calls"].rows(folder)
    right = {"name": "Feed", "arguments": {"animal_kind": "Yak"}}
    responses = [right, right | {"name": "Walk"}, right | {"arguments": {"animal_kind": "yak", "food": "hay"}}, [], 3]
    scores = [TASKS["calls"].reward(json.dumps(response), row["answer"]) for response in responses]
    assert scores == pytest.approx([1, 1 / 2, 5 / 6, 0, 0])


def test_a_missing_file_is_named(tmp_path):
    with pytest.raises(SystemExit, match=r"there is no .*snips/.*\.json; benchmarks/README\.md says how"):
        TASKS["slots"].rows(tmp_path)
