"""What tells a wrong gold answer from a hard row."""

import pytest

from gvm_stream.broker.history.suspects import unsolved

EASY, HOPELESS = (8.0, 2.0), (0.1, 9.9)


@pytest.mark.parametrize(
    ("failures", "repeats", "similar", "cause"),
    [(8, 8, EASY, "wrong_gold"), (5000, 4500, EASY, "wrong_gold"), (8, 2, EASY, "hard"), (8, 8, HOPELESS, "hard")],
)
def test_a_gold_answer_is_suspect_if_one_answer_is_rejected_where_similar_prompts_succeed(
    failures, repeats, similar, cause
):
    assert unsolved(0, failures, repeats, *similar).cause == cause


def test_two_equal_answers_raise_no_alarm():
    assert unsolved(0, 2, 2, 50.0, 1.0).cause == "hard"


def test_more_rejections_of_one_answer_rank_higher():
    odds = [unsolved(0, count, count, *EASY).odds for count in (1, 2, 4, 8)]
    assert odds == sorted(set(odds))
