"""The same rows in every form of file that people have: read like clean ones, or refused with the cause."""

import csv
import io
import json
from datetime import date, datetime, time, timedelta

import pytest
from datasets import Dataset

from gvm_stream.config import DataSection
from gvm_stream.errors import DataError
from gvm_stream.tasks.data.row_check import read_answer
from gvm_stream.tasks.data.sources import read_rows

ROWS = [
    {"prompt": "1, 2; how many?", "answer": "2", "level": "1"},
    {"prompt": 'A "line"\nand another', "answer": "1.50", "level": "2"},
    {"prompt": "Wie groß ist die Fläche?", "answer": "0.00001", "level": "3"},
]
NAMES = list(ROWS[0])
LINES = "".join(json.dumps(row, ensure_ascii=False) + "\n" for row in ROWS)
TITLE = ["Questions of 2024"]


def table(separator, *above, names=NAMES, blank=False):
    out = io.StringIO(newline="")
    writer = csv.writer(out, delimiter=separator)
    writer.writerows([*above, names])
    for row in ROWS:
        writer.writerows([[], row.values()] if blank else [row.values()])
    return out.getvalue()


TEXTS = {
    "lines.jsonl": LINES,
    "blank_lines.jsonl": "\n" + LINES.replace("\n", "\n\n"),
    "windows.jsonl": LINES.replace("\n", "\r\n"),
    "array.json": json.dumps(ROWS, indent=2),
    "lines.json": LINES,
    "comma.csv": table(","),
    "semicolon.csv": table(";"),
    "tab.csv": table("\t"),
    "tab.tsv": table("\t"),
    "blank_lines.csv": table(",", [], blank=True),
    "title.csv": table(",", TITLE),
    "title_with_empty_cells.csv": table(";", [*TITLE, "", ""], [], []),
    "sep.csv": "sep=;\r\n" + table(";"),
    "short_and_long_rows.csv": table(",", names=[*NAMES, "note"]).replace('\r\n"A', ',,,\r\n"A'),
    "unnamed_column.csv": table(",", names=[*NAMES, "", ""]),
    "unix.csv": table(",").replace("\r\n", "\n"),
}


def found(path, **keys):
    rows = read_rows(DataSection(train=str(path), **keys), "train")
    return [
        {"prompt": row.prompt, "answer": read_answer(row.answer), "level": str(row.columns["level"])} for row in rows
    ]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "cp1252"])
@pytest.mark.parametrize("name", TEXTS)
def test_text_files_hold_the_same_rows(tmp_path, name, encoding) -> None:
    (tmp_path / name).write_bytes(TEXTS[name].encode(encoding))
    assert found(tmp_path / name) == ROWS


@pytest.mark.parametrize(
    "second",
    [
        "prompt,answer,level\nb,2,y",
        '\ufeff"prompt","answer","level"\nb,2,y',
        " Prompt , ANSWER ,level\nb,2,y",
        "level,answer,prompt\ny,2,b",
        "answer,prompt\n2,b",
        "prompt,answer,topic,more\nb,2,y,z",
    ],
)
def test_the_header_of_a_joined_table_names_the_rows_below_it(tmp_path, second):
    (tmp_path / "rows.csv").write_text(f"prompt,answer,level\na,1,x\n{second}\n", "utf-8")
    rows = read_rows(DataSection(train=str(tmp_path / "rows.csv")), "train")
    assert [(row.number, row.prompt, row.answer) for row in rows] == [(2, "a", "1"), (4, "b", "2")]


def test_cells_that_are_names_of_columns_make_no_header(tmp_path):
    (tmp_path / "rows.csv").write_text("answer,prompt,A,B\nA,Which point?,A,B\nB,prompt,B,A\n")
    rows = read_rows(DataSection(train=str(tmp_path / "rows.csv")), "train")
    assert [row.answer for row in rows] == ["A", "B"]


def test_a_header_in_upper_case_is_taken(tmp_path) -> None:
    (tmp_path / "rows.csv").write_text("PROMPT,Answer\n1+1=,2\n")
    (row,) = read_rows(DataSection(train=str(tmp_path / "rows.csv")), "train")
    assert (row.prompt, row.answer) == ("1+1=", "2")


def test_parquet_files_hold_the_same_rows(tmp_path) -> None:
    Dataset.from_list(ROWS).to_parquet(tmp_path / "rows.parquet")
    assert found(tmp_path / "rows.parquet") == ROWS


@pytest.mark.parametrize("above", [[], [TITLE, []]])
def test_spreadsheets_hold_the_same_rows(tmp_path, above) -> None:
    workbook = pytest.importorskip("openpyxl").Workbook()
    for cells in [*above, NAMES, [], *([*row.values()] for row in ROWS)]:
        workbook.active.append(cells)
    workbook.save(tmp_path / "rows.xlsx")
    assert found(tmp_path / "rows.xlsx") == ROWS


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (table(",", names=["Promt", "ANSWER", "level"]), "no column 'prompt'; .* are Promt, .*; did you mean Promt"),
        ("prompt,answer,answer\n1+1,2,3\n", "row 1: two columns are called 'answer'; give one another name"),
        (table(",", ["Questions, 2024", "of all"]), "row 2: 3 cells, but the header names 2 columns"),
        ("only one column\nand its cells\n", "no row with the names of several columns"),
        ("", "no row with the names of several columns"),
    ],
)
def test_other_tables_are_refused_with_the_cause(tmp_path, text, message) -> None:
    (tmp_path / "rows.csv").write_text(text)
    with pytest.raises(DataError, match=message):
        found(tmp_path / "rows.csv")


@pytest.mark.parametrize("cell", ['"Hello" has how many letters?', '"Hello has how many letters?'])
def test_a_stray_quotation_mark_is_refused_with_its_row(tmp_path, cell):
    (tmp_path / "rows.csv").write_text(f'prompt,answer\n"two\nlines",1\n{cell},5\nlast,6\n')
    with pytest.raises(DataError, match=r"rows\.csv.*, row 3: .*quotation mark"):
        found(tmp_path / "rows.csv")


@pytest.mark.parametrize("cell", [datetime(2024, 3, 4), date(2024, 3, 4), time(3, 45), timedelta(hours=30)])
def test_an_answer_that_is_stored_as_a_date_is_left_out_with_the_remedy(cell):
    assert "format the column as text" in read_answer(cell).detail
