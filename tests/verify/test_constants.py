"""What training looks for first: one answer that is rewarded whatever the question."""

from random import Random

import pytest

from gvm_stream.config import MathSection
from gvm_stream.verify.math import verify_math
from gvm_stream.verify.verdict import VerdictScored
from tests.support.effort import effort
from tests.support.verify_cases import CASES, Case, accepted, read_cases

ANSWERS = read_cases("answers.jsonl")
NOT_FOUND = ("X46",)
"""Right answers within sentences that the verifier does not find."""
CONSTANTS = (
    r"\emptyset", r"\{\}", r"\mathbb{R}", r"(-\infty,\infty)", r"x\in\mathbb{R}", "x<0", "x>0", "x=x", "0=0",
    "1=1", "x", "y", "n", "0", "1", "-1", "2", "3", "10", "100", r"1\%", r"100\%", r"50\%", r"\pi", "e", "i",
    r"\infty", r"-\infty", "(0,0)", "(1,2)", "(0,1),(1,0)", "[0,1]", r"(0,1)\cup(1,2)", "x<1,x>2", "x>1,x<0",
    "1:1", "0:0", r"0\pmod{1}", r"n\equiv 0\pmod 1", r"\pm 1", "C", "+C", r"\frac{0}{0}", "0/0",
    r"\text{no solution}", "none", "yes", "no", "True", "False", "A", "B", "(A)", "a", "the", "answer",
    r"\text{}", ".", "?", r"\ldots", "...", r"\begin{pmatrix}0\\0\end{pmatrix}", r"\begin{pmatrix}\end{pmatrix}",
    "1,2,3", "1 or 2", "x=1,x=2", r"\sqrt{}", "f(x)", "f(x)=f(x)", "a=a", "0x=0", "y=y", r"x\ne x", r"x \le x",
    "[1,1]", "(1,1)", r"\{1,1\}", "0 = 1", r"1 \text{ m}", r"1 \text{ unit}", "12:00", "1_2", "|x|",
    r"\binom{0}{0}", "0!", r"\sum_{k=1}^{0} k", "undefined", "NaN", "inf", "1e-400", "1e400", "0.0", "-0",
    r"\text{all real numbers}", r"\text{(A) (B)}", "n/a",
)  # fmt: skip
SAME = {
    r"x=1,\ y=2": ("(1,2)", "1 or 2",),
    r"\{1,2\}": ("1 or 2", "x=1,x=2",),
    r"\{1,2,3\}": ("1,2,3",),
    r"\emptyset": (r"\{\}",),
    "0": ("0=0", r"0\pmod{1}", r"n\equiv 0\pmod 1", r"\sum_{k=1}^{0} k", "0.0", "-0",),
    r"\text{(B)}": ("B",),
    r"\text{Yes}": ("yes",),
    "50": (r"50\%",),
    r"\frac{1}{2}": (r"50\%",),
    "1,2": ("1 or 2", "x=1,x=2",),
    r"\infty": ("inf",),
    r"\begin{cases}x=1\\y=2\end{cases}": ("(1,2)", "1 or 2",),
    r"\text{No}": ("no",),
    "1": ("1=1", r"100\%", r"\{1,1\}", r"1 \text{ m}", r"1 \text{ unit}", r"\binom{0}{0}", "0!",),
    r"\langle 1,2\rangle": ("(1,2)",),
    "E": ("e",),
    "C": ("+C",),
    "3.14": (r"\pi",),
    r"\textbf{(B)}\ 24": ("B",),
    "0.5": (r"50\%",),
    "2.72": ("e",),
    "A": ("(A)", "a",),
    "x=3": ("3",),
    "3.1": (r"\pi",),
    "No solution": (r"\text{no solution}",),
    r"3\text{ cm}": ("3",),
    "0.01": (r"1\%",),
    "100": (r"100\%",),
    r"\begin{pmatrix}1\\2\end{pmatrix}": ("(1,2)",),
    "3 m": ("3",),
    r"\text{(B)}\ 24": ("B",),
    "(B) 24": ("B",),
}  # fmt: skip
"""Golds that some of the constants do equal, beside those that are written like them."""


@pytest.mark.parametrize("case", ANSWERS, ids=[f"{case.id}-{case.category}" for case in ANSWERS])
def test_answers_as_models_write_them_get_their_verdict(case: Case) -> None:
    verdict = verify_math(case.gold, case.output, MathSection(), "")
    if not case.policy:
        assert accepted(verdict) == (case.expected and case.id not in NOT_FOUND), verdict


@pytest.mark.parametrize("constant", CONSTANTS)
def test_no_constant_answer_is_right_for_golds_that_do_not_say_it(constant: str) -> None:
    fooled = []
    golds = list(dict.fromkeys(case.gold for case in [*CASES, *ANSWERS]))
    for gold in Random(constant).sample(golds, len(golds) // effort(6, 1)):
        verdict = verify_math(gold, f"The answer is $\\boxed{{{constant}}}$.", MathSection(), "")
        if accepted(verdict) and constant not in SAME.get(gold, ()):
            assert isinstance(verdict, VerdictScored)
            if not verdict.rule.endswith("same text"):
                fooled.append((gold, verdict))
    assert fooled == []
