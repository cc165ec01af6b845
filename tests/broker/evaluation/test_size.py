"""The number of held-out prompts that fits into a budget of time."""

import pytest

from gvm_stream.broker.evaluation.size import EvaluationSize
from gvm_stream.config.dotted_keys import nested
from gvm_stream.config.file import parse_config


def fitted(seconds_each, available=1000, **keys):
    """Return the number of prompts that the first evaluation ends with, or 0 for all."""
    given = {"model.path": "m", "data.train": "d", "run.max_seconds": 800.0}
    config = parse_config(nested(given | {key.replace("__", "."): value for key, value in keys.items()}), "test")
    size = EvaluationSize.at_start(config)
    size.see_verdict(start := 50.0)
    while size.growing:
        size.grow(config, start + seconds_each * min(size.prompts, available), available)
    return size.prompts


@pytest.mark.parametrize(("seconds_each", "prompts"), [(10, 32), (1.5, 64), (0.7, 128), (0.35, 256), (0.01, 0)])
def test_an_evaluation_takes_at_most_an_eighth_of_the_time(seconds_each, prompts):
    assert fitted(seconds_each) == prompts


def test_a_small_set_a_given_size_and_a_run_without_a_time_limit_are_evaluated_whole():
    assert fitted(10, available=20) == fitted(10, eval__prompts=500) == fitted(10, run__max_seconds=0.0) == 0
