"""Errors that differ in their details only are counted as one."""

import pytest

from gvm_stream.broker.history.record import count_reason
from gvm_stream.common.error_kinds import OTHER_REASONS, most_frequent

PLACE = " (in reward, job.py, line 6)"


@pytest.mark.parametrize(
    ("first", "alike", "other"),
    [
        (f"agent: ValueError: bad reply{PLACE}", f"agent: ValueError: any words{PLACE}", f"agent: KeyError: 1{PLACE}"),
        (f"agent: KeyError: 'a'{PLACE}", f"agent: KeyError: 'b'{PLACE}", "agent: KeyError: 'a' (in f, job.py, line 9)"),
        ("bad <Name object at 0x7f12>", "bad <Name object at 0x7fab>", "bad <Call object at 0x7f12>"),
        ("request req_a1 to 10.0.0.1:80 failed", "request 4f-c2 to http://b/c failed", "request req_a1 was refused"),
        ("invalid literal: 'seven'", "invalid literal: \"it's cut of", "unknown key: 'seven'"),
    ],
)
def test_details_make_no_new_reason(first, alike, other):
    counts = {}
    assert [count_reason(counts, reason) for reason in (first, alike, other)] == [True, False, True]
    assert counts == {first: 2, other: 1}


def test_the_most_frequent_reason_is_a_named_one_with_all_of_its_kind():
    assert most_frequent({"slow": 2, "row 1": 1, "row 2": 1, "row 3": 1, OTHER_REASONS: 50}) == ("row 1", 3)
