"""Rows that sum up a table are left out and named, and rows that only resemble them are kept."""

import csv
import json
import math

import pytest
from openpyxl import Workbook

from gvm_stream.commands.doctor.commands import checks
from gvm_stream.config import DataSection
from gvm_stream.config.file import load_config
from gvm_stream.tasks.data.prompt_store import describe_bad_rows
from gvm_stream.tasks.data.sources import read_rows
from tests.support.code_data import prepared
from tests.support.init_command import init

COLUMNS = ["id", "prompt", "answer", "topic"]
ROWS = [[n, f"{n}+1=", n + 1, "addition"] for n in range(20)]


def written(path, rows, columns=COLUMNS):
    if path.suffix == ".xlsx":
        book = Workbook()
        for row in [columns, *rows]:
            book.active.append(row)
        book.save(path)
    elif path.suffix == ".jsonl":
        path.write_text("".join(json.dumps(dict(zip(columns, row, strict=True))) + "\n" for row in rows))
    else:
        with path.open("w", newline="", encoding="utf-8") as file:
            csv.writer(file, delimiter="\t" if path.suffix == ".tsv" else ",").writerows([columns, *rows])
    return path


def totals(path, rows, columns=COLUMNS, **keys):
    """Return the labels by row number, after checking that every row is still read once and in order."""
    read = list(read_rows(DataSection(train=str(written(path, rows, columns)), **keys), "train"))
    first = 1 if path.suffix == ".jsonl" else 2
    assert [row.number for row in read] == [number for number, row in enumerate(rows, first) if any(row)]
    return {row.number: row.total_label for row in read if row.total_label}


@pytest.mark.parametrize(
    "label",
    [
        "Total", "TOTAL:", " Totals ", "Grand total", "Grand\xa0Total", "Subtotal", "Sub-total", "**Total**", "Sum",
        "Total (20 rows)", "Average", "Avg.", "Σ", "Summe", "Gesamtergebnis", "Total général :", "Moyenne", "Promedio",
        "Totale", "Totaal", "Razem", "Итого:", "合计\uff1a", "合計", "합계",
    ],
)  # fmt: skip
def test_the_usual_labels_are_found(tmp_path, label):
    assert totals(tmp_path / "rows.csv", [*ROWS, ["", label, 210]]) == {22: label.strip()}


@pytest.mark.parametrize("kind", ["csv", "tsv", "xlsx"])
@pytest.mark.parametrize("column", range(len(COLUMNS)))
def test_the_label_may_be_in_any_column_and_between_blank_rows(tmp_path, kind, column):
    last = [190, 20, 210, None]
    last[column] = "Total"
    assert totals(tmp_path / f"rows.{kind}", [*ROWS, [], last, [], ["", "", ""]]) == {23: "Total"}


@pytest.mark.parametrize("figure", ["", "-", "1.234,5", "$1,234.50", "-12 %", "20 questions", "=SUM(C2:C9)", "#DIV/0!"])
def test_the_figure_may_have_any_usual_form(tmp_path, figure):
    assert totals(tmp_path / "rows.csv", [*ROWS, ["", "Sum", figure, "all topics"]]) == {22: "Sum"}


def test_a_table_that_went_through_a_data_frame_still_has_its_total(tmp_path):
    assert totals(tmp_path / "rows.jsonl", [*ROWS, [math.nan, "Total", 210.0, None]]) == {21: "Total"}


def test_subtotals_and_a_footer_of_several_rows_are_found(tmp_path):
    subtotal, footer = ["", "Subtotal", 55], [["", "Average", 10.5], ["", "Total", 210], ["Source: a survey"]]
    found = totals(tmp_path / "rows.csv", [*ROWS[:10], subtotal, *ROWS[10:], subtotal, *footer])
    assert found == {12: "Subtotal", 23: "Subtotal", 24: "Average", 25: "Total"}


def test_a_total_is_found_under_a_template_and_under_single_words(tmp_path):
    rows = [["cat", 3], ["total", 5], ["horse", 5], ["Sum", 13]]
    for keys in ({}, {"prompt_template": "Count the letters of {{prompt}}."}):
        assert totals(tmp_path / "rows.csv", rows, ["prompt", "answer"], **keys) == {5: "Sum"}


@pytest.mark.parametrize(
    "last",
    [
        [[20, "Total cost of 3 pens at $2?", 6]],
        [[20, "Total: 3 + 4", 7]],
        [[20, "Sum (3, 4)", 7]],
        [[20, "Average of 2 and 4", 3]],
        [[20, "What is the result of adding called?", "sum"]],
        [[20, "3+4", 7, "Sum"]],
        [[20, "3-4", -1, "average"]],
        [[20, "Total", "complete or absolute"]],
        [[20, "Average.", 3], [21, "A great film.", 5]],
    ],
)
def test_questions_answers_and_categories_with_these_words_are_kept(tmp_path, last):
    assert totals(tmp_path / "rows.csv", ROWS + last) == {}


@pytest.mark.parametrize("operations", [["sum"] * 30, ["product"] * 5 + ["sum"] * 3, ["sum", "mean", "max"] * 4])
def test_a_column_that_names_an_operation_marks_no_total(tmp_path, operations):
    rows = [[operation, n, n, 1] for n, operation in enumerate(operations)]
    template = "The {{operation}} of {{a}} and {{b}}?"
    assert totals(tmp_path / "rows.csv", rows, ["operation", "a", "b", "answer"], prompt_template=template) == {}


def test_the_totals_of_both_splits_are_left_out_and_named(tmp_path, capsys):
    train = written(tmp_path / "train.csv", [*ROWS[:15], ["", "Total", 120]])
    heldout = written(tmp_path / "heldout.xlsx", [*ROWS[15:], ["", "Average", 18]])
    status, file = init(tmp_path, train, f"--data.heldout={heldout}")
    assert status == 0
    assert capsys.readouterr().out.count("total_row") == 2
    prompts = prepared(load_config(file))
    assert [prompt.text for prompt in prompts.train + prompts.heldout] == [row[1] for row in ROWS]
    of_heldout, of_train = describe_bad_rows(prompts.bad_rows)
    assert "total_row: row 7 (it reads 'Average'" in of_heldout
    assert "total_row: row 17 (it reads 'Total'" in of_train
    assert checks(load_config(file))["data"]().found.count("total_row") == 2
