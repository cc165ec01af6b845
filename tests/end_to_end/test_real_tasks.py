"""The benchmark of the real tasks, on files of the original forms with made-up content."""

from __future__ import annotations

import json

import pytest

from benchmarks.real_tasks.tasks import TASKS, call_score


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
    (tmp_path / "svamp").mkdir()
    lines = [f"Add number0 and number1 .,{n}.0 2.0,+ number0 number1,{n + 2}.0" for n in range(4)]
    lines = ["Question,Numbers,Equation,Answer", *lines, "Halve number0 .,1.0,/ number0 2,0.5"]
    (tmp_path / "svamp" / "train.csv").write_text("\r\n".join(lines), encoding="utf-8-sig")
    return tmp_path


def questions(rows):
    return sorted((row["prompt"][-1]["content"], row["answer"]) for row in rows)


def test_requests_become_questions_and_calls_without_those_that_are_held_out(folder):
    train, heldout = TASKS["slots"].rows(folder)
    assert questions(train) == [('Request: "feed a yak"\nWhat is the animal kind?', "yak")]
    assert questions(heldout) == [('Request: "feed the owl"\nWhat is the animal kind?', "owl")]
    assert train[0]["prompt"][:-1] == heldout[0]["prompt"][:-1] != []
    call = '{"name": "Feed", "arguments": {"animal_kind": "yak"}}'
    assert questions(TASKS["calls"].rows(folder)[0]) == [("feed a yak", call)]


def test_word_problems_get_their_numbers_and_have_whole_answers(folder):
    train, heldout = TASKS["word_problems"].rows(folder)
    assert questions(train + heldout) == [(f"Add {n} and 2.", str(n + 2)) for n in range(4)]
    assert len(heldout) == 2


def test_a_missing_file_is_named(tmp_path):
    with pytest.raises(SystemExit, match=r"there is no .*svamp/train\.csv; benchmarks/README\.md says how"):
        TASKS["word_problems"].rows(tmp_path)


@pytest.mark.parametrize(
    ("response", "score"),
    [
        ('{"name": "Feed", "arguments": {"a": "X", "b": "y"}}', 1.0),
        ('{"name": "Feed", "arguments": {"a": "x", "b": "z"}}', 0.75),
        ('{"name": "Walk", "arguments": {}}', 0.0),
        ("[1]", 0.0),
    ],
)
def test_a_call_gets_half_for_its_name_and_half_for_its_arguments(response, score):
    assert call_score(response, '{"name": "Feed", "arguments": {"a": "x", "b": "y"}}') == score
