"""Several files or data sets of a call become rows that name their source."""

import pytest

from gvm_stream.api.several_sets import joined
from gvm_stream.errors import DataError

SUMS, WORDS = [{"prompt": "1+1=", "answer": "2"}], [{"prompt": "Say a.", "answer": "a"}]


def test_the_sets_of_a_dict_are_named_by_their_keys():
    rows = joined({"sums": SUMS, "constraints": WORDS}, "data")
    assert rows == [SUMS[0] | {"data set": "sums"}, WORDS[0] | {"data set": "constraints"}]


def test_the_files_of_a_list_are_named_by_their_paths(tmp_path):
    (sums := tmp_path / "sums.jsonl").write_text('{"prompt": "1+1=", "answer": "2"}')
    (words := tmp_path / "words.csv").write_text("prompt,answer\nSay a.,a\n")
    assert joined([sums, str(words)], "data") == [
        SUMS[0] | {"data set": str(sums)},
        WORDS[0] | {"data set": str(words)},
    ]
    with pytest.raises(DataError, match=r"lost\.jsonl' does not exist"):
        joined([sums, tmp_path / "lost.jsonl"], "data")


@pytest.mark.parametrize("data", [SUMS, "a.jsonl", ["2+2"], {"prompt": ["2+2"]}, {"sums": SUMS, "test_sft": WORDS}])
def test_rows_columns_and_splits_are_no_sources(data):
    assert joined(data, "data") is data
