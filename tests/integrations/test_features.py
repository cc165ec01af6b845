"""The rows of other trainers name their source without a setting."""

import pytest

from gvm_stream.integrations.features import row_features

ROWS = [
    {"prompt": "a", "answer": "yes", "source": "sums", "task": "x" * 101, "extra_info": {"dataset": 0, "index": 1}},
    {"prompt": [{"role": "user", "content": "b"}], "answer": "no", "source": None, "extra_info": None},
    {"prompt": "c", "answer": "no", "data_source": "code", "task": {"tests": []}},
]


def test_columns_that_name_a_source_are_labels_also_if_nested_or_lacking():
    features = row_features(ROWS)
    assert features.tokens == ["a", "b", "c"]
    assert features.labels == {
        "source": ["sums", None, None],
        "extra_info.dataset": [0, None, None],
        "data_source": [None, None, "code"],
    }


def test_named_columns_take_their_place_and_must_exist():
    assert row_features(ROWS, ["answer"]).labels == {"answer": ["yes", "no", "no"]}
    with pytest.raises(ValueError, match="label_columns has 'source', expected a column of train_dataset"):
        row_features(ROWS, ["source"])
