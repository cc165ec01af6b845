"""Samples of rows, of held-out prompts and of an environment's tasks come from all over their set."""

import itertools
import json
import statistics

import msgspec
import pytest

from gvm_stream.config import DataSection
from gvm_stream.errors import DataError
from gvm_stream.tasks.data import row_sample
from gvm_stream.tasks.data.prompt_store import left_out
from gvm_stream.tasks.data.prompts import Prompt, PromptSet, measured
from gvm_stream.tasks.data.row_sample import RowSample
from gvm_stream.tasks.data.sources import read_rows
from gvm_stream.tasks.environments.task_catalog import sample_tasks

HELDOUT = tuple(Prompt(id=f"heldout-{row}", text=str(row), tokens=b"", answer="") for row in range(1, 401))
PROMPTS = PromptSet(train=(), heldout=HELDOUT, bad_rows=(), end_tokens=(), sampled=True)


def test_rows_are_sampled_evenly_in_order_and_with_a_rare_column():
    rows = [*({"n": n} for n in range(10_000)), {"n": 10_000, "rare": 1}]
    found = RowSample(200, dict, dict.keys).of(rows)
    numbers = [row["n"] for row in found]
    assert (numbers, found[-1]) == (sorted(numbers), rows[-1])
    assert 200 <= len(found) <= 202
    assert statistics.fmean(numbers) == pytest.approx(5000, abs=600)
    assert RowSample(200, dict, dict.keys).of(rows) == found


def test_a_sample_of_large_rows_is_no_larger_than_one_row_may_be(monkeypatch):
    monkeypatch.setattr(row_sample, "MAX_ROW_CHARACTERS", 1000)
    assert len(RowSample(200, dict).of({"text": "x" * 99} for _ in range(500))) == 10


def test_the_evaluated_prompts_are_a_sample_that_a_larger_one_contains():
    found = measured(PROMPTS, 64)
    assert statistics.fmean(int(prompt.text) for prompt in found) == pytest.approx(200, abs=40)
    assert len(found) == 64
    assert set(found) < set(measured(PROMPTS, 65))
    assert "a fixed random sample of 64 of 400" in left_out(PROMPTS, 64)[0]["text"]
    assert left_out(PROMPTS, 400) == []


def test_the_sample_is_the_same_in_every_release():
    """Stored runs and comparisons between runs depend on it."""
    assert [prompt.text for prompt in measured(PROMPTS, 3)] == ["197", "200", "267"]


def test_prompts_that_an_earlier_release_stored_keep_their_first_rows():
    stored = msgspec.convert({"train": [], "heldout": HELDOUT, "bad_rows": [], "end_tokens": []}, PromptSet)
    assert measured(stored, 64) == list(HELDOUT[:64])
    assert "the first 64 of 400" in left_out(stored, 64)[0]["text"]


def test_tasks_beyond_the_size_are_sampled_and_counted():
    found = sample_tasks(range(5000), 100)
    assert (len(found.taken), found.first, found.left_out) == (100, list(range(100)), 4900)
    assert statistics.fmean(found.taken) == pytest.approx(2500, abs=450)
    assert sample_tasks(range(3), 100) == ([0, 1, 2], [0, 1, 2], 0)
    assert sample_tasks(itertools.count(), 2, bounded=False) == ([0, 1], [0, 1], 0)
    assert len(sample_tasks(itertools.count(), 2).taken) == 2


def rows_of(folder, rows, **keys):
    (folder / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    return list(read_rows(DataSection(train=str(folder / "rows.jsonl"), **keys), "train"))


def test_a_column_that_only_late_rows_have_is_found(tmp_path):
    assert rows_of(tmp_path, [{"prompt": "?"}] * 300 + [{"prompt": "?", "answer": 1}])[-1].answer == 1


def test_answers_that_count_from_one_are_noticed_in_late_rows(tmp_path):
    rows = [{"prompt": "?", "choices": ["x", "y"], "answer": 1 + n // 200} for n in range(400)]
    with pytest.raises(DataError, match='set it to "from_1"'):
        rows_of(tmp_path, rows, choice_columns=("choices",))
