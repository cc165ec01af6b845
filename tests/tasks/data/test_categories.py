"""Columns that look like categories are used without being named; the answer never is."""

import json

import pytest

from gvm_stream.broker.resume.recovery import initial_state
from gvm_stream.config import DataSection
from gvm_stream.config.file import load_config
from gvm_stream.tasks.data.categories import Categories
from gvm_stream.tasks.data.prepare import load_tokenizer, prepare_prompts
from tests.support import ROOT

MAIN_JOB = ROOT / "examples" / "arithmetic.toml"


def row(i):
    return {
        "prompt": f"{i}+1=",
        "answer": "ABCD"[i % 4],
        "answer_index": i % 4,
        "answer_text": ["one", "two", "three", "four"][i % 4] if i % 50 else "typo",
        "topic": ["sums", " sums ", "ratios"][i % 3],
        "level": float(i % 5) if i % 7 else float("nan"),
        "extra": {"source": f"book {i % 9}", "id": i},
        "split": "train",
        "weight": i / 7,
        "note": "x" * 200 * (i % 3),
        "tags": [i % 3],
        **({"late": i % 3 == 0} if i > 100 else {}),
    }


def found(rows, **keys):
    categories = Categories(DataSection(**keys))
    for one in rows:
        categories.add(one, str(one.get("answer")))
    return categories.found()


def test_few_short_repeated_values_are_a_category_unless_they_give_the_answer_away():
    columns = found(map(row, range(300)))
    assert list(columns) == ["topic", "level", "extra.source", "late"]
    assert columns["topic"][:3] + columns["level"][:3] == ["sums", "sums", "ratios", None, "1", "2"]
    assert columns["late"][100:103] == [None, "False", "True"]


@pytest.mark.parametrize("ending", ["\n#### {}", " It is $\\boxed{{{}}}$."])
def test_a_column_with_the_result_of_worked_solutions_gives_the_answer_away(ending):
    rows = [{"answer": f"Take {i}." + ending.format(i % 5), "result": i % 5, "level": i % 3} for i in range(300)]
    assert list(found(rows)) == ["level"]


def test_a_column_that_has_another_use_is_none():
    assert list(found(map(row, range(300)), solution_column="topic", answer_column="extra")) == ["level", "late"]


def test_a_few_rows_have_no_categories():
    assert not found(map(row, range(12)))


@pytest.mark.parametrize(("named", "columns"), [([], ["topic", "level"]), (["level"], ["level"])])
def test_a_run_learns_from_them_unless_columns_are_named(named, columns, tmp_path):
    rows = [{"prompt": f"{i}+1=", "answer": i + 1, "topic": "ab"[i % 2], "level": i % 3} for i in range(200)]
    (file := tmp_path / "rows.jsonl").write_text("\n".join(map(json.dumps, rows)))
    config = load_config(MAIN_JOB, [f"data.train={file}", f"data.label_columns={json.dumps(named)}"])
    prompts = prepare_prompts(config.data, load_tokenizer(config.model.source), end_tokens=(1,))
    names = initial_state(config, prompts).allocator.estimates.population.design.names
    assert [name for name in dict.fromkeys(names) if "column" in name] == [f"labels['column {one}']" for one in columns]
    assert all(one.labels[-1] == str(int(one.text.split("+")[0]) % 3) for one in prompts.train)
