"""When entropy is said to have collapsed."""

from __future__ import annotations

import math

import pytest

from gvm_stream.broker.history.entropy import entropy_trend


@pytest.mark.parametrize(
    ("entropies", "collapsed"),
    [
        ([0.5] * 5 + [0.01] * 5, True),
        ([0.5] * 5 + [0.03] * 5, False),  # a tenth, and samples still differ
        ([0.03] * 5 + [0.01] * 5, False),  # sure from the start
        ([0.5] * 5 + [0.01] * 2 + [0.5] * 3, False),  # back again
        ([0.5] * 5 + [0.01, 0.4, 0.01, 0.4, 0.01], True),  # odd batches
        ([0.5] + [0.01] * 9, True),  # within the first batches
        ([0.5] * 4 + [0.01] * 4, False),  # too few to say so
    ],
)
def test_entropy_has_collapsed_when_it_is_small_and_a_small_part_of_what_it_was(
    entropies: list[float], collapsed: bool
) -> None:
    trend = entropy_trend(entropies)
    assert trend is not None
    assert trend.collapsed is collapsed


def test_batches_without_a_measurement_do_not_count() -> None:
    measured = [0.5, 0.4, 0.3, 0.2]
    assert entropy_trend([0.0, 0.5, None, 0.4, math.nan, 0.3, 0.2, 0.0]) == entropy_trend(measured)
    assert entropy_trend([0.0] * 20) is None
    assert entropy_trend([0.5]) is None
