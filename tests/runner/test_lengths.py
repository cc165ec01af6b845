"""The length of responses that a run is planned for."""

import pytest

from gvm_stream.runner.lengths import forecast_length


@pytest.mark.parametrize(("limit", "mean"), [(1, 1), (12, 9), (32, 16), (80, 20), (512, 300)])
def test_responses_are_forecast_to_fill_most_of_a_small_limit(limit, mean):
    assert forecast_length(limit) == mean
