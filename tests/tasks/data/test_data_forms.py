"""The same rows in every form of file that people have: read like clean ones, or refused with the cause."""

import csv
import gzip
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
    {"prompt": "é?", "answer": "0.00001", "level": "3"},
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


WESTERN = ["Où est l'hôtel? À côté", "¿Cuántos años?", "Quanto é a ação?", "Perché è così?", "Größe", "x² + £5 ÷ ½ €"]


@pytest.mark.parametrize("rows", [1, 30])
@pytest.mark.parametrize("prompt", WESTERN)
def test_windows_1252_is_read_with_a_warning_that_shows_its_letters(tmp_path, caplog, prompt, rows):
    (tmp_path / "rows.csv").write_text("prompt,answer,level\n" + f"{prompt},1,1\n" * rows, "cp1252")
    for _ in range(2):
        assert [row["prompt"] for row in found(tmp_path / "rows.csv")] == [prompt] * rows
    (warning,) = caplog.messages
    assert "rows.csv' as Windows-1252" in warning
    assert all(letter in warning for letter in prompt if not letter.isascii())


@pytest.mark.parametrize(
    ("prompt", "encoding"),
    [
        ("Ile jabłek ma Małgosia?", "cp1250"),
        ("Kolik jablek má každý?", "cp1250"),
        ("Hány almája van Győzőnek?", "cp1250"),
        ("Doğru cevap kaç?", "cp1254"),
        ("Kiek obuolių liko iš jų?", "cp1257"),
        ("Реши 1+1", "cp1251"),
    ],
)
def test_another_code_page_is_refused_with_its_cause(tmp_path, prompt, encoding):
    (tmp_path / "rows.csv").write_text(f"prompt,answer,level\n{prompt},1,1\n", encoding)
    with pytest.raises(DataError, match="UTF-8"):
        found(tmp_path / "rows.csv")


@pytest.mark.parametrize("encoding", ["utf-8", "cp1252"])
@pytest.mark.parametrize("name", ["rows.csv", "rows.csv.gz"])
@pytest.mark.parametrize("position", [(1 << 16) - 1, (1 << 17) - 1, 1 << 20])
def test_the_only_accent_may_come_late(tmp_path, name, encoding, position):
    text = "prompt,answer,level\n".ljust(position - 5, "x") + ",1,1\né,2,2\n"
    content = text.encode(encoding)
    (tmp_path / name).write_bytes(gzip.compress(content) if name.endswith(".gz") else content)
    assert found(tmp_path / name, source="csv")[-1]["prompt"] == "é"


def test_utf_8_is_utf_8_however_garbled_it_looks(tmp_path, caplog):
    prompt = "Ã©Â¿\ufffd\x81§¶Ж中" * 20
    (tmp_path / "rows.csv").write_text(f"prompt,answer,level\n{prompt},1,1\n", "utf-8")
    assert (found(tmp_path / "rows.csv")[0]["prompt"], caplog.messages) == (prompt, [])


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
