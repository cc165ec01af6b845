"""The sentence about rows that are left out."""

import pytest

from gvm_stream.tasks.data.prompt_store import describe_bad_rows
from gvm_stream.tasks.data.prompts import BadRow


@pytest.mark.parametrize(("other", "detail"), [(54, "(as row 54)"), (12, "(row 76: as row 54)")])
def test_a_detail_that_fits_only_the_first_row_names_that_row(other, detail):
    rows = [
        BadRow(split="train", row=row, problem="duplicate", detail=f"as row {first}")
        for row, first in ((76, 54), (77, other))
    ]
    assert describe_bad_rows(rows) == [f"2 train rows left out, duplicate: rows 76, 77 {detail}"]
