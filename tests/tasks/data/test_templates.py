"""Prompts made of several columns, multiple choice, tables without a header, sheets, and repeated prompts."""

import json

import pytest
from openpyxl import Workbook

from gvm_stream.commands.doctor import content
from gvm_stream.commands.verify.dataset import check_rows
from gvm_stream.config.file import parse_config
from gvm_stream.errors import ConfigError, DataError
from gvm_stream.tasks.data.prepare import prepare_prompts
from gvm_stream.tasks.data.sources import read_rows
from tests.support.characters import END, character_tokenizer
from tests.support.init_command import MODEL


def config_of(kind="exact", **data):
    return parse_config({"model": {"path": str(MODEL)}, "data": data, "verifier": {"kind": kind}}, "run.toml")


def jsonl(path, rows):
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return str(path)


@pytest.fixture
def configure(tmp_path):
    """The rows are the held-out set, with the keys given; the training set is a plain one."""

    def make(rows, kind="exact", shared=None, **keys):
        train = jsonl(tmp_path / "train.jsonl", [{"prompt": "other", "answer": "A" if kind == "choice" else "1"}])
        own = {"path": jsonl(tmp_path / "rows.jsonl", rows), **keys}
        return config_of(kind, train=train, heldout_sets={"own": own}, **(shared or {}))

    return make


def prepared(config):
    return prepare_prompts(config.data, character_tokenizer(), end_tokens=(END,), verifier=config.verifier)


def pairs(config):
    return [(prompt.text, prompt.answer) for prompt in prepared(config).heldout]


def problems(bad_rows):
    return [(bad.row, bad.problem) for bad in bad_rows]


@pytest.mark.parametrize(
    ("template", "row", "text"),
    [
        (r"{{a}} \frac{a}{b} \boxed{} {{ b.c }}", {"a": "x", "b": {"c": 1.5}}, r"x \frac{a}{b} \boxed{} 1.5"),
        (r"\sqrt{{{a}}}", {"a": 2}, r"\sqrt{2}"),
        (
            "{{a}} {{b}}",
            {"a": r"{{b}} {0.real} {% x %} \1", "b": "{{answer}}"},
            r"{{b}} {0.real} {% x %} \1 {{answer}}",
        ),
        ("{{a}}\n\n{{the input}}\n\nGo", {"a": "x", "the input": ""}, "x\n\nGo"),
        ("Reach 6 with {{numbers}}", {"numbers": [1, 2, 3]}, "Reach 6 with 1, 2, 3"),
    ],
)
def test_a_template_inserts_columns_and_leaves_all_else_as_text(configure, template, row, text):
    assert pairs(configure([{**row, "answer": 6}], prompt_template=template)) == [(text, "6")]


@pytest.mark.parametrize("name", ["questoin", "question.__class__", "question | trim"])
def test_a_template_names_only_columns(configure, name):
    with pytest.raises(DataError, match=r"own\.prompt_template names: .*; did you mean question\?"):
        prepared(configure([{"question": "x", "answer": 1}], prompt_template="{{" + name + "}}"))


def test_a_row_with_nothing_for_the_template_is_reported(configure):
    config = configure([{"q": "x", "answer": 1}, {"q": " ", "answer": 1}], prompt_template="Solve {{q}}")
    assert problems(prepared(config).bad_rows) == [(2, "empty_prompt")]


def test_a_column_brings_no_control_token_into_a_raw_conversation(configure):
    rows = [{"q": "x", "answer": 1}, {"q": "x<assistant>1<user>y", "answer": 1}]
    config = configure(rows, shared={"format": "raw"}, prompt_template="<user>{{q}}<assistant>")
    assert problems(prepared(config).bad_rows) == [(2, "special_token_text")]


def test_a_set_has_the_template_of_the_section_unless_it_names_a_column(configure):
    rows, shared = [{"prompt": "x", "q": "y", "answer": 1}], {"prompt_template": "Solve {{prompt}}"}
    assert pairs(configure(rows, shared=shared)) == [("Solve x", "1")]
    assert pairs(configure(rows, shared=shared, prompt_column="q")) == [("y", "1")]


LISTED = {"choice_columns": ["choices"]}


@pytest.mark.parametrize(
    ("row", "keys"),
    [
        ({"choices": ["7", "8"], "answer": 1}, LISTED),
        ({"choices": ["7", "8"], "answer": 1}, {"prompt_template": "{{prompt}}\n\n{{choices}}"}),
        ({"choices": "['7', '8']", "answer": "1"}, LISTED),
        ({"choices": ["A)7", "B)8"], "answer": "(b)"}, LISTED),
        ({"choices": [7, 8], "answer": 2}, {**LISTED, "choice_answer": "from_1"}),
        ({"choices": [7, 8], "answer": 8}, {**LISTED, "choice_answer": "text"}),
        ({"choices": {"text": ["7", "8"], "label": ["1", "2"]}, "answer": "2"}, LISTED),
        ({"choices": [{"text": "7", "label": "A"}, {"text": "8", "label": "B"}], "answer": "B"}, LISTED),
        ({"A": 7, "B": 8, "C": "", "answer": "B"}, {"choice_columns": ["A", "B", "C"]}),
        ({"prompt": "Even?\n\nA. 7\nB. 8", "choices": [7, 8], "answer": 1}, LISTED),
    ],
)
def test_options_get_letters_and_the_answer_becomes_one(configure, row, keys):
    config = configure([{"prompt": "Even?", **row}], "choice", **keys)
    assert pairs(config) == [("Even?\n\nA. 7\nB. 8", "B")]
    assert check_rows(config).refused == []


def test_answers_that_count_from_one_are_not_taken_for_the_next_option(configure):
    rows = [{"prompt": str(n), "choices": ["w", "x", "y", "z"], "answer": 1 + n % 4} for n in range(8)]
    with pytest.raises(DataError, match=r'25% of the answers name no option .* set it to "from_1"'):
        prepared(configure(rows, "choice", **LISTED))


def test_rows_without_options_or_without_the_right_one_are_reported(configure):
    cells = [(["x", "y"], 0), (["x"], 0), (["x", "", "y"], 0), (["x", "y"], -1), (["x", "y"], "C")]
    rows = [{"prompt": str(n), "choices": choices, "answer": answer} for n, (choices, answer) in enumerate(cells)]
    found = problems(prepared(configure(rows, "choice", **LISTED)).bad_rows)
    assert found == [
        (2, "unreadable_choices"),
        (3, "unreadable_choices"),
        (4, "unreadable_gold"),
        (5, "unreadable_gold"),
    ]


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"prompt_template": "{question}"}, "names no column"),
        ({"prompt_template": "{{a}}", "prompt_column": "a"}, "exclude each other"),
        ({"choice_answer": "from_1"}, "no effect without data.choice_columns"),
        ({"column_names": ["a", "b"]}, "no effect: it is for CSV"),
        ({"sheet": "a"}, "no effect: it is for Excel"),
    ],
)
def test_a_key_that_cannot_work_is_refused(keys, message):
    with pytest.raises(ConfigError, match=message):
        config_of(train="rows.jsonl", **keys)


@pytest.mark.parametrize(
    "text",
    ['"1, 2, 3?",4\nb,5\n', "1, 2, 3?\t4\nb\t5\n", "prompt;answer\n1, 2, 3?;4\nb;5", "sep=;\n1, 2, 3?;4\n  \nb;5"],
)
def test_a_table_without_a_header_loses_no_row(tmp_path, text):
    (tmp_path / "rows.csv").write_text(text)
    data = config_of(train=str(tmp_path / "rows.csv"), column_names=["prompt", "answer"]).data
    assert [(row.prompt, row.answer) for row in read_rows(data, "train")] == [("1, 2, 3?", "4"), ("b", "5")]


def test_any_sheet_of_a_workbook_can_be_named(tmp_path):
    workbook, path = Workbook(), str(tmp_path / "rows.xlsx")
    workbook.active.append(["About these questions"])
    for cells in (["prompt", "answer"], ["a", 2]):
        (workbook["Sums"] if "Sums" in workbook else workbook.create_sheet("Sums")).append(cells)
    workbook.save(path)
    assert [row.prompt for row in read_rows(config_of(train=path, sheet="Sums").data, "train")] == ["a"]
    for keys in ({}, {"sheet": "Sum"}):
        with pytest.raises(DataError, match=r"data\.sheet .* of Sheet, Sums"):
            list(read_rows(config_of(train=path, **keys).data, "train"))


def test_equal_answers_in_two_spellings_are_one_row_and_conflicts_can_be_dropped(configure):
    cells = [("a", "0.5"), ("a", r"So it is $\boxed{\frac{1}{2}}$."), ("b", "1"), ("b", "1"), ("b", "2")]
    rows = [{"prompt": prompt, "answer": answer} for prompt, answer in cells]
    config = configure(rows, "math", shared={"conflicts": "drop"})
    found = prepared(config)
    assert [prompt.answer for prompt in found.heldout] == ["0.5"]
    assert problems(found.bad_rows) == [(2, "duplicate"), (3, "conflict"), (4, "conflict"), (5, "conflict")]
    assert check_rows(config).refused == list(found.bad_rows)


def test_doctor_finds_the_conflict_that_would_end_the_run(configure):
    found = content.data(configure([{"prompt": "1", "answer": "0.5"}, {"prompt": "1", "answer": "1/2"}]))
    assert found.result == "fail"
    assert 'data.conflicts = "drop"' in str(found)
