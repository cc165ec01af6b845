"""Rows that are too large or too deep are refused, or dropped before they cost time and memory."""

import gzip
import json
import resource
import subprocess
import sys
import zipfile

import pytest
from datasets import Dataset

from gvm_stream.config import DataSection
from gvm_stream.errors import DataError
from gvm_stream.tasks.data.chat_template import PromptEncoder
from gvm_stream.tasks.data.limits import MAX_DEPTH, MAX_VALUES
from gvm_stream.tasks.data.prepare import ANY_TEXT
from gvm_stream.tasks.data.rows.prompt import read_prompt
from gvm_stream.tasks.data.sources import RawRow, read_rows
from tests.support.characters import character_tokenizer


def rows_of(path, **keys):
    return list(read_rows(DataSection(train=str(path), **keys), "train"))


def row_with(value):
    return f'{{"prompt": "a", "answer": "1", "more": {value}}}'


@pytest.mark.parametrize("frame", ["{}\n", "[{}]"])
def test_nesting_and_values_have_a_limit(tmp_path, frame):
    path = tmp_path / "rows.json"
    path.write_text(frame.format(row_with("[" * (MAX_DEPTH - 1) + "]" * (MAX_DEPTH - 1))))
    assert len(rows_of(path)) == 1
    for value, message in (
        ("[" * MAX_DEPTH + "]" * MAX_DEPTH, "1 is nested too deeply: a row may have up to 100 levels"),
        ("[" * 100_000, "1 is nested too deeply"),
        ("[" + "0," * MAX_VALUES + "0]", "1 is too large: a row may have up to 5,000,000 values"),
    ):
        path.write_text(frame.format(row_with(value)))
        with pytest.raises(DataError, match=message):
            rows_of(path)


@pytest.mark.parametrize("frame", ["{}\n", "[{}]"])
def test_a_row_with_large_tests_is_read(tmp_path, frame):
    tests = '1,"2",' * MAX_VALUES
    (tmp_path / "rows.json").write_text(frame.format(row_with(json.dumps(tests))))
    assert rows_of(tmp_path / "rows.json")[0].columns["more"] == tests


def test_an_array_in_one_line_is_read_row_by_row(tmp_path, monkeypatch):
    rows = [{"prompt": 'é"\\' * n, "answer": n / 8, "more": [True, None, -1e-9]} for n in range(1, 200)]
    (tmp_path / "rows.json").write_text(json.dumps(rows))
    for module in ("limits", "json_files"):
        monkeypatch.setattr(f"gvm_stream.tasks.data.{module}.PIECE_CHARACTERS", 7)
        monkeypatch.setattr(f"gvm_stream.tasks.data.{module}.MAX_ROW_CHARACTERS", 5000)
    assert [row.columns for row in rows_of(tmp_path / "rows.json")] == rows


@pytest.mark.parametrize("text", ["[ROW", "[ROW,", "[ROW,]", "[ROW ROW]", "[ROW] ROW"])
def test_a_broken_array_is_refused(tmp_path, text):
    (tmp_path / "rows.json").write_text(text.replace("ROW", row_with(1)))
    with pytest.raises(DataError, match="one array of objects was expected"):
        rows_of(tmp_path / "rows.json")


@pytest.mark.parametrize(
    "row", ["{0}{0}{0}", '"a\nb",{0}{0}{0}', '{0}"a\n",{0}"b\n",{0}', 'a"b,{0}{0}{0}', '"a\\",{0}{0}{0}']
)
def test_the_values_of_a_table_are_counted_wherever_its_quotation_marks_are(tmp_path, monkeypatch, row):
    monkeypatch.setattr("gvm_stream.tasks.data.csv_and_excel.MAX_VALUES", 10)
    quoted = '"' + 'a, ""b"",\n' * 20 + '",1\n'
    (tmp_path / "rows.csv").write_text("prompt,answer\n" + quoted * 20 + row.format("1,1,1,1,") + "\n")
    with pytest.raises(DataError, match=r"row 22 is too large: .* values"):
        rows_of(tmp_path / "rows.csv")


@pytest.mark.parametrize(("name", "start"), [("rows.jsonl", '{"prompt": "'), ("rows.csv", "prompt,answer\n")])
def test_a_huge_file_without_a_line_break_is_refused_in_little_memory(tmp_path, name, start):
    with (tmp_path / name).open("w") as file:
        file.write(start)
        file.truncate(8 << 30)
    done = subprocess.run(
        [sys.executable, "-m", "gvm_stream", "verify", "check", str(tmp_path / name)],
        capture_output=True,
        text=True,
        check=False,
        preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_AS, (2 << 30, 2 << 30)),
    )
    assert (done.returncode, done.stderr.count("\n")) == (2, 1)
    assert "is too large: a row may have up to 268,435,456 characters" in done.stderr


def test_the_limit_holds_for_compressed_text_and_parquet(tmp_path, monkeypatch):
    row = {"prompt": "x" * 2000, "answer": "1"}
    (tmp_path / "rows.jsonl.gz").write_bytes(gzip.compress(json.dumps(row).encode()))
    Dataset.from_list([row]).to_parquet(tmp_path / "rows.parquet")
    for path in list(tmp_path.iterdir()):
        assert rows_of(path)[0].columns == row
        with monkeypatch.context() as patch, pytest.raises(DataError, match="1 is too large"):  # noqa: PT012
            patch.setattr("gvm_stream.tasks.data.limits.MAX_ROW_CHARACTERS", 1000)
            rows_of(path)


def test_a_workbook_is_not_unpacked_if_it_is_too_large(tmp_path, monkeypatch):
    monkeypatch.setattr("gvm_stream.tasks.data.csv_and_excel.MAX_UNPACKED_MIB", 1)
    with zipfile.ZipFile(tmp_path / "rows.xlsx", "w", zipfile.ZIP_DEFLATED) as file:
        file.writestr("xl/sharedStrings.xml", "x" * (2 << 20))
    with pytest.raises(DataError, match=r"sharedStrings\.xml unpacks to 2 MiB"):
        rows_of(tmp_path / "rows.xlsx")


@pytest.mark.parametrize("column", ["prompt", "answer", "solution"])
def test_a_very_long_text_never_reaches_the_tokenizer(column):
    data = DataSection(solution_column="solution")
    row = {"prompt": "a", "answer": "1", column: "x" * 2_000_000}
    raw = RawRow(row["prompt"], row["answer"], columns=row)
    found = read_prompt(data, ANY_TEXT, PromptEncoder(character_tokenizer(), data), "train", raw)
    assert found.problem == "too_long"
    assert "characters" in found.detail


def test_the_files_of_a_folder_are_looked_at_before_arrow_reads_them(tmp_path):
    (tmp_path / "train.jsonl").write_text(row_with("[" * 200 + "]" * 200))
    with pytest.raises(DataError, match=r"file train\.jsonl, line 1 is nested too deeply"):
        rows_of(tmp_path, source="hub")
