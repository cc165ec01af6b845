"""The verifier `math`. It finds the answer in a response and compares it with the gold answer."""

from __future__ import annotations

from collections.abc import Sequence

from gvm_stream.config import MathSection
from gvm_stream.verify.extraction.extract import LETTER, VALUE, Extraction, extract, gold_answer
from gvm_stream.verify.math.compare import Comparison, compare, readable_gold
from gvm_stream.verify.math.words import option
from gvm_stream.verify.text_match import UnreadableGold, unreadable
from gvm_stream.verify.verdict import Verdict, VerdictScored


def verify_math(gold: str, response: str, options: MathSection, marker: str) -> Verdict:
    """Return reward 1 if the answer of the response equals the gold answer, otherwise 0. The verdict is unscorable if
    the gold answer cannot be read.

    If `marker` is given, the answer follows its last occurrence in the response. If it is empty, the usual forms of
    answers are searched for. The function uses neither signals nor clocks, so it may run in any thread. Some formulas
    take very long to compute, so run it in a process that can be killed.
    """
    expected = gold_answer(gold)
    letter, content = option(expected)
    found = extract(response, options, marker, LETTER if letter and not content else VALUE)
    if letter and not found.answers:  # the letter may be a formula: "Hence x = C."
        found = extract(response, options, marker)
    if len(found.answers) == 1 and found.answers[0].replace("$", "") == gold.replace("$", "").strip():
        found = Extraction((expected,), found.rule)  # the sentence of the gold answer, word for word
    try:
        if not found.answers:
            problem = readable_gold(expected)
            return unreadable(problem) if problem else VerdictScored(0.0, "", expected, found.rule)
        result = compare(expected, found.answers, options)
        if not result.equal and len(found.answers) > 1:
            result = _each(expected, found.answers, options) or result
    except UnreadableGold as error:
        return unreadable(error)
    return VerdictScored(float(result.equal), result.extracted, result.expected, f"{found.rule}; {result.rule}")


def _each(expected: str, answers: Sequence[str], options: MathSection) -> Comparison | None:
    """Return the comparison of the last answer if each answer equals the gold answer, otherwise None. This accepts the
    same value in several forms side by side."""
    results = [compare(expected, [answer], options) for answer in answers]
    return results[-1] if all(result.equal for result in results) else None
