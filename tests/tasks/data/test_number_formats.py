"""A gold answer in a number format that a verifier would misread is left out and named."""

import json

import pytest

from gvm_stream.config import DataSection, VerifierSection
from gvm_stream.config.data import prompt_sources
from gvm_stream.tasks.data.rows.source import SourceRows


def left_out(tmp_path, answers, separator="\t", kind="math"):
    """Return the reasons by answer. Without a separator, the file is JSON Lines."""
    if separator:
        path = tmp_path / "rows.csv"
        lines = [f"prompt{separator}answer", *(f"Task {n}{separator}{one}" for n, one in enumerate(answers))]
    else:
        path = tmp_path / "rows.jsonl"
        lines = [json.dumps({"prompt": f"Task {n}", "answer": one}) for n, one in enumerate(answers)]
    path.write_text("\n".join(lines), "utf-8")
    (source,) = prompt_sources(DataSection(train=str(path)), "train")
    rows = SourceRows(source, VerifierSection(kind=kind), "train", None)
    return {answers[bad.row - 1 - bool(separator)]: bad.detail for bad in rows.bad_rows()}


@pytest.mark.parametrize("separator", [";", "\t", ""])
@pytest.mark.parametrize("answer", ["1.350", "-12.500", "2,375", "1.350 €"])
def test_three_digits_after_a_mark_are_ambiguous_beside_decimal_commas(tmp_path, separator, answer):
    found = left_out(tmp_path, [answer, "7", "0,125", "1.350,5", "2,5"], separator)
    assert list(found) == [answer]
    assert "has a decimal comma" in found[answer]


def test_semicolons_suggest_decimal_commas_unless_an_answer_has_a_decimal_point(tmp_path):
    assert "write 1350, or 1.3500" in left_out(tmp_path, ["7", "1.350"], ";")["1.350"]
    assert not left_out(tmp_path, ["0.5", "1.350"], ";")


@pytest.mark.parametrize("answers", [["7", "1.350", "1,350"], ["0.5", "2.25", "1,2", "1,350"], ["(2,5)", "1.350"]])
def test_a_column_with_decimal_points_loses_no_row(tmp_path, answers):
    assert not left_out(tmp_path, answers)


def test_a_stored_number_and_a_compared_text_have_one_meaning(tmp_path):
    assert not left_out(tmp_path, ["2,5", 1.125], "")
    assert not left_out(tmp_path, ["2,5", "1.350", "(7)", "7-"], kind="exact")


@pytest.mark.parametrize("kind", ["math", "numeric", "gsm8k"])
def test_the_formats_of_accountants_are_named(tmp_path, kind):
    negative = ["(7)", "7-", "7 -", "($7.50)", "$(7)", "($1,234.50)", "1,234.50-", "2,5-", "(7%)"]
    found = left_out(tmp_path, [*negative, "1.234.567", "1'350", "-7", "7"], kind=kind)
    assert [answer for answer in found if "negative" in found[answer]] == negative
    assert [answer for answer in found if "thousands" in found[answer]] == ["1.234.567", "1'350"]
    assert len(found) == len(negative) + 2
