"""The verifier `choice`. It finds the option letter that a response to a multiple-choice question gives."""

from __future__ import annotations

from gvm_stream.config import VerifierSection
from gvm_stream.verify.extraction.extract import LETTER, Extraction, extract, gold_answer
from gvm_stream.verify.extraction.normalise import normalise
from gvm_stream.verify.extraction.options import read_option
from gvm_stream.verify.text_match import UnreadableGold
from gvm_stream.verify.verdict import Verdict, VerdictScored, VerifyItem


def choice(settings: VerifierSection, item: VerifyItem) -> Verdict:
    """Return reward 1 if the response gives one option letter, and it is that of the gold answer."""
    right = read_choice_gold(item.answer)
    letter, rule = _only_letter(extract(item.response, settings.math, settings.answer_marker, LETTER))
    return VerdictScored(float(letter == right), letter, right, rule)


def read_choice_gold(gold: str) -> str:
    """Return the letter of `B`, `(B)`, `B) text` or of a worked solution as a capital, or raise UnreadableGold."""
    letter = _letter(gold_answer(gold, LETTER))
    if not letter:
        raise UnreadableGold(f"{gold[:60]!r} names no option letter")
    return letter


def _only_letter(found: Extraction) -> tuple[str, str]:
    letters = set(map(_letter, found.answers))
    if len(letters) > 1 or "" in letters:
        return "", f"{found.rule}: not one option"
    return "".join(letters), "letter in the last box" if found.rule == "box" else found.rule


def _letter(answer: str) -> str:
    return (read_option(answer)[0] or read_option(normalise(answer))[0]).upper()
