"""Which rollouts of another trainer count as successes."""

import numpy as np
import pytest

from gvm_stream.allocator import Settings
from gvm_stream.integrations.success import Success

NAN = float("nan")


def successes(parts, part=None, **settings):
    success = Success(Settings(**settings), part)
    success.check([name for name, _ in parts])
    return success.of(np.nansum([values for _, values in parts], axis=0), dict(parts)).tolist()


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize(("right", "other"), [("accuracy_reward", "format_reward"), ("solves", "length_bonus")])
def test_a_reward_for_the_form_is_no_success(right, other):
    assert successes([(other, [1, 1, 0, 0]), (right, [1, 0, 1, 0])]) == [True, False, True, False]


def test_each_task_is_judged_by_the_function_that_applies_to_it():
    parts = [("sums", [1, 0, NAN, NAN, NAN]), ("programs", [NAN, NAN, 1, 0, NAN]), ("format", [0, 1, 0, 1, 0])]
    assert successes(parts) == [True, False, True, False, False]


def test_a_named_part_or_a_threshold_goes_before_the_names():
    parts = [("accuracy", [1, 0, 1]), ("format", [1, 1, 0])]
    assert successes(parts, "format") == [True, True, False]
    assert successes(parts, success_threshold=2) == [True, False, False]


@pytest.mark.parametrize("names", [("first", "second"), ("<lambda>", "<lambda>")])
def test_names_that_tell_nothing_leave_it_to_the_total_with_a_warning(names):
    with pytest.warns(UserWarning, match="do not say what a success is"):
        assert successes(list(zip(names, ([1, 1, 0], [1, 0, 0]), strict=True))) == [True, True, False]
