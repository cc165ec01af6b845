r"""Finds the text of the answer in a response, in LaTeX or plain.

Boxes take precedence over sentences that announce an answer, and these over the closing sentence. Of several statements
the last one counts. Values that are offered together are one answer with several values, so a list of guesses does not
equal any one of them. Verifiers differ only in the `Form` that their answers have in a sentence.

A box does not count if it is never closed, negated, or empty after other boxes. A sentence after a box does not
override it, but `#### 5` counts as another box. An exclamation mark that ends a sentence is no factorial. A remark in
brackets behind an answer is dropped, unless it is a modulus, a base or an alternative.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Callable, Sequence

import msgspec

from gvm_stream.config import MathSection
from gvm_stream.verify.extraction.boxes import BoxedAnswer, boxed_answers
from gvm_stream.verify.extraction.guesses import lone_value, rival_after, rival_before, said_before, side_by_side
from gvm_stream.verify.extraction.options import named_options, stated_options
from gvm_stream.verify.extraction.prose import LONGEST_CLOSING, clause, closing_answer, stated_answers
from gvm_stream.verify.extraction.response import (
    after_reasoning,
    answer_part,
    clean,
    earlier_parts,
    untypeset,
    without_tags,
)

MAX_VALUES = 64
"""Largest number of different values side by side that are read as an answer. More are an enumeration."""
_LABEL = re.compile(r"([A-Za-z](?:_\{?\w{1,3}\}?)?)\s*=\s*$")
_ALTERNATIVE = re.compile(
    r"(?:[\s$.,;(]|\\[)\],;! ]|\\q?quad){0,20}"
    r"(?:\\text\s*\{\s*)?\bor\b(?:\s*\})?,?\s*(?P<same>(?:equivalently|simply)\b,?)?",
    re.IGNORECASE,
)
_ROUNDED = re.compile(r"\s*(?:about|approximately|roughly|\\approx|\N{ALMOST EQUAL TO})", re.IGNORECASE)
_CALCULATOR = re.compile(r"<<[^<>\n=]{1,100}=[^<>\n]{1,40}>>")
"""A note for the calculator in the solutions of GSM8K."""
NUMBER = re.compile(
    r"""(?: (?<![\w)\]}]) [-+\N{MINUS SIGN}] )?      # after an operand it is subtraction
        (?: \\[a-z]+\{ | (?<![A-Za-z0-9_]) \.? ) [0-9] (?: [0-9.,/:^{}] | [eE][-+]?(?=[0-9]) | \\pi )*""",
    re.VERBOSE,
)
"""A number with all that is attached to it, so that the end of a clock time or of a power is not taken for one."""


class Extraction(msgspec.Struct, frozen=True):
    answers: tuple[str, ...]
    """Values that are given together, as written, without box and delimiters. Empty if the response has no answer."""
    rule: str
    """Name of the form in which the answers were found."""


NOTHING = Extraction((), "no answer")


class Form(msgspec.Struct, frozen=True):
    """Extraction rules for unboxed answers of one kind."""

    stated: Callable[[str], list[BoxedAnswer]]
    """Returns the answers that sentences announce."""
    unannounced: Callable[[str], Extraction]
    """Returns the answer of a text that announces none."""
    letters: bool = False
    """True if answers are option letters. `stated` then gets the text without typesetting."""


def _closing_sentence(text: str) -> Extraction:
    answer = closing_answer(text)
    return _unannounced(text, answer, "closing sentence") if answer else NOTHING


def _last_number(text: str) -> Extraction:
    closing = _closing_sentence(text)
    if any(map(NUMBER.search, closing.answers)):
        is_last = text.rstrip(" .\n").endswith(closing.answers[-1])
        return Extraction(closing.answers, "last number") if is_last else closing
    plain = untypeset(text)
    last = max(NUMBER.finditer(plain), key=re.Match.start, default=None)
    return _unannounced(plain[: last.end() + 40], last[0].rstrip(".,:"), "last number") if last else NOTHING


def _unannounced(text: str, answer: str, rule: str) -> Extraction:
    before, written, after = untypeset(text[-LONGEST_CLOSING:]).rpartition(untypeset(answer).strip() or answer)
    if re.search(r"(?:\bnot|n't)(?: be)? $", before[-10:]):
        return NOTHING
    rival = rival_before(before + written + after, len(before), len(before + written), listed=True)
    return Extraction(_distinct([rival or said_before(before, after), answer]), rule)


def _stated_numbers(text: str) -> list[BoxedAnswer]:
    return [given for given in stated_answers(text) if re.search(r"\d", given.answer)]


def _named_option(text: str) -> Extraction:
    letters = named_options(untypeset(text))
    return Extraction(_distinct(letters), "option named") if letters else NOTHING


VALUE = Form(stated_answers, _closing_sentence)
LAST_NUMBER = Form(_stated_numbers, _last_number)
LETTER = Form(stated_options, _named_option, letters=True)


def extract(response: str, options: MathSection, marker: str, form: Form = VALUE) -> Extraction:
    """Return the answer of a response. If `marker` is given, the answer follows its last occurrence. If it is empty,
    the usual forms of answers are searched for."""
    text, marker = _CALCULATOR.sub("", clean(response)), clean(marker).strip(" ") or marker
    found = _in_region(after_reasoning(text), options, marker, form)
    if not found.answers and options.inside_reasoning:
        found = _in_region(without_tags(text), options, marker, form)
    return found


def gold_answer(gold: str, form: Form = VALUE) -> str:
    """Return the answer in a gold column. Of a whole solution, this is what its last boxes hold, or else what follows
    `####` in its last line, or else what it states last. Remarks beside it are ignored."""
    text = _CALCULATOR.sub("", clean(gold))
    text = (answer_part(text, "") or after_reasoning(text).strip() or text).strip()
    _, marks, last_line = text.rpartition("####")
    if boxes := boxed_answers(text):
        text = ", ".join(_distinct(_labelled(text, _groups(text, boxes)[-1]))) or text
    elif boxes is not None:
        if marks and last_line and "\n" not in last_line.strip():
            text = last_line.strip()
        sentences = untypeset(text) if form.letters else text
        if stated := form.stated(sentences):
            text = ", ".join(_distinct([given.answer for given in _groups(sentences, stated)[-1]]))
    return text[2:-2] if text.startswith("\\[") and text.endswith("\\]") else text


def _in_region(text: str, options: MathSection, marker: str, form: Form) -> Extraction:
    region = answer_part(text, marker)
    if region is None:
        return NOTHING if marker else _announced(text, options, form) or form.unannounced(text)
    found = _announced(region, options, form) or _marked(region, form)
    earlier = itertools.takewhile(bool, map(lone_value, reversed(earlier_parts(text, marker)[-MAX_VALUES:])))
    return Extraction(_distinct([*reversed(list(earlier)), *found.answers]), found.rule) if found.answers else found


def _marked(region: str, form: Form) -> Extraction:
    if form.letters:
        return form.unannounced(region)
    answer, end = clause(region, 0)
    return Extraction(_distinct([answer, rival_after(region, end)]), "marked answer") if answer else NOTHING


def _announced(text: str, options: MathSection, form: Form) -> Extraction | None:
    """Return the answer that boxes give, or else statements, or None if there are neither. A number after `####` that
    follows the boxes counts as one more box."""
    boxes = boxed_answers(text)
    if boxes is None:
        return Extraction((), "unfinished box")
    if boxes:
        if not form.letters and "####" in text[boxes[-1].end :]:
            boxes += [one for one in form.stated(text) if one.start >= boxes[-1].end and text[one.start] == "#"]
        group = _groups(text, boxes)[0 if options.first_box else -1]
        return Extraction(_with_rivals(text, group, form, _alternative(text, group[-1].end)), "box")
    text = untypeset(text) if form.letters else text
    stated = form.stated(text)
    if stated and text[stated[-1].start] == "#":  # a calculation before the marks is work and no guess
        stated = [one for one in stated if text[one.start] == "#" or not re.search(r"\d ?=", text[one.start : one.end])]
    return Extraction(_with_rivals(text, _groups(text, stated)[-1], form), "stated answer") if stated else None


def _groups(text: str, given: Sequence[BoxedAnswer]) -> list[list[BoxedAnswer]]:
    """Group the answers that are offered together. A new group begins after work or a correction. Only the first and
    the last of very many answers are looked at."""
    if len(given) > 8 * MAX_VALUES:
        given = [*given[: 4 * MAX_VALUES], *given[-4 * MAX_VALUES :]]
    groups = [[given[0]]]
    for before, after in itertools.pairwise(given):
        if side_by_side(text[before.end : after.start]):
            groups[-1].append(after)
        else:
            groups.append([after])
    return groups


def _with_rivals(text: str, group: Sequence[BoxedAnswer], form: Form, alternative: str = "") -> tuple[str, ...]:
    """Return the values of a group and those offered beside it. Only a letter is a rival of a letter."""
    rivals = [rival_before(text, group[0].start, group[0].end), alternative or rival_after(text, group[-1].end)]
    if form.letters:
        rivals = [rival if re.search(r"\b[A-Z]\b|^\(?[a-z]\)?$|\bother\b", rival) else "" for rival in rivals]
    return _distinct([rivals[0], *_labelled(text, group), rivals[1]])


def _labelled(text: str, group: Sequence[BoxedAnswer]) -> list[str]:
    """Return the values of a group, with the names of the unknowns before them if each has its own."""
    labels = [_LABEL.search(text[max(0, given.start - 12) : given.start]) for given in group]
    names = [label[1] for label in labels if label]
    if len(set(names)) == len(group) > 1:
        return [f"{name}={given.answer}" for name, given in zip(names, group, strict=True)]
    return [given.answer for given in group]


def _alternative(text: str, end: int) -> str:
    """Return whatever follows "or" directly behind a box, unless it is a rounded value."""
    alternative = _ALTERNATIVE.match(text, end)
    if alternative is None or _ROUNDED.match(text, alternative.end()):
        return ""
    other = clause(text, alternative.end())[0].removesuffix("\\$")  # this sign ends the formula around the box
    return other.removesuffix(")") if "(" in alternative[0] else other


def _distinct(answers: Sequence[str]) -> tuple[str, ...]:
    distinct = tuple(dict.fromkeys(answer for answer in answers if answer))
    return distinct if len(distinct) <= MAX_VALUES else ()
