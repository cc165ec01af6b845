"""The four verifiers that share one way to find the answer."""

import pytest

from gvm_stream.config import VerifierSection
from gvm_stream.verify.gold_answers import gold_problem
from gvm_stream.verify.scoring import judge
from gvm_stream.verify.verdict import VerifyItem
from tests.support.verify_cases import Case, accepted, read_cases

NUMBERS = ("math", "gsm8k", "numeric")
KINDS = [*((kind, "27", "26") for kind in NUMBERS), ("choice", "D", "B"), ("math", "D", "B")]
# In these responses, @ stands for the right answer and ~ for a wrong one.
GUESSES = (
    r"\boxed{~} or \boxed{@}", r"\boxed{~}, \boxed{@}", r"\boxed{@} or ~", r"\boxed{@\text{ or ~}}",
    r"\boxed{(@) or (~)}", r"It is either $~$ or $\boxed{@}$.", r"\boxed{@}, but it could also be ~.",
    r"\boxed{@} (maybe ~)", r"Perhaps \boxed{~}. Another possibility is \boxed{@}.", "1. \\boxed{~}\n2. \\boxed{@}",
    "The answer is ~.\n\nThe answer is @.", "The answer is @. Or maybe ~.", "The answer is @, ~.", "~ or @", "~, @",
    "<answer>~</answer><answer>@</answer>", "#### ~\n#### @", "~\n@", r"\boxed{~} 或 \boxed{@}", "It is not @.",
    "It is ~. It is @.",
)  # fmt: skip
ANSWERS = (
    r"\boxed{\textbf{@}}", r"\boxed{\text{@}}", r"\[\boxed{\,\mathbf{@}\,}\]", r"\boxed{\color{red}{@}}", r"\fbox{@}",
    "**Answer:** $@$", "The answer is **@**.", r"The answer is \(@\).", "<answer>@</answer>", "答案是@。",
    r"\boxed{~}. Wait, that may be wrong, so \boxed{@}.", r"It is not ~ but \boxed{@}.", r"\boxed{@}, \boxed{@}",
    '{"answer": "@"}', '{"answer": @}',
)  # fmt: skip


def right(kind: str, gold: str, response: str) -> bool:
    return accepted(judge(VerifierSection(), VerifyItem(answer=gold, response=response, kind=kind)))


@pytest.mark.parametrize("case", read_cases("forms.jsonl"), ids=lambda case: case.id)
def test_forms_of_golds_and_answers(case: Case) -> None:
    assert right("math", case.gold, case.output) == case.expected


@pytest.mark.parametrize(("kind", "gold", "wrong"), KINDS)
def test_several_guesses_earn_nothing(kind: str, gold: str, wrong: str) -> None:
    assert [text for text in GUESSES if right(kind, gold, text.replace("@", gold).replace("~", wrong))] == []


@pytest.mark.parametrize(("kind", "gold", "wrong"), KINDS)
def test_typesetting_and_corrections_cost_nothing(kind: str, gold: str, wrong: str) -> None:
    responses = [text.replace("@", gold).replace("~", wrong) for text in ANSWERS]
    assert [text for text in responses if not right(kind, gold, text) or right(kind, wrong, text)] == []


@pytest.mark.parametrize(("kind", "gold", "wrong"), KINDS)
@pytest.mark.parametrize("ending", [r"So $\boxed{@}$.", "The answer is in hours: 3 * 9\n#### @"])
def test_a_long_solution_is_a_gold(kind: str, gold: str, wrong: str, ending: str) -> None:
    solution = "We count the posts. " * 300 + ending.replace("@", gold)
    assert gold_problem(VerifierSection(), kind, solution) == ""
    assert [right(kind, solution, rf"\boxed{{{answer}}}") for answer in (gold, wrong)] == [True, False]


@pytest.mark.parametrize("kind", NUMBERS)
@pytest.mark.parametrize(("gold", "value"), [("2,5", "2.5"), ("1.234,5", "1234.5"), ("-0,125", "-0.125")])
def test_a_gold_may_have_a_decimal_comma(kind: str, gold: str, value: str) -> None:
    answers = gold, value, value.replace(".", "")
    assert [right(kind, gold, rf"\boxed{{{answer}}}") for answer in answers] == [True, True, False]


def test_a_solution_without_a_marked_answer_is_named() -> None:
    assert "no answer is marked" in gold_problem(VerifierSection(), "math", "Each row has 9. Three rows hold 27.")


def test_a_gold_sentence_earns_its_own_reward() -> None:
    assert right("math", "A solution exists and is unique.", r"\boxed{A solution exists and is unique.}")


@pytest.mark.parametrize("unit", [" +", " {", "1,", " or", "*7 = 63 ", "(A) "])
def test_the_search_for_guesses_ends(unit: str) -> None:
    assert right("gsm8k", "27", "1" + unit * (100 // len(unit)) + r". Thus \boxed{27}")


@pytest.mark.parametrize(
    ("kind", "gold", "response", "expected"),
    [
        ("choice", "A", "Answer:\nA. 1\nB. 2\nC. 3", False),
        ("choice", "A", "Answer:\nA. 1\n\nB. is wrong", True),
        ("gsm8k", "7", "She has 5 apples. She has 7 pears.", True),
        *((kind, "1e-05", r"\boxed{10^{-5}}", True) for kind in NUMBERS),
    ],
)
def test_lists_of_options_are_guesses_and_powers_of_ten_are_numbers(kind, gold, response, expected) -> None:
    assert right(kind, gold, response) == expected
