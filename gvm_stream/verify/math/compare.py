"""The rules that decide whether an answer equals a gold answer, in the order in which they are tried. Cheap and certain
rules come first.

Text that the grammar of formulas cannot read is compared as it is written. It is never dropped.

The rules are: the same text, plain numbers, option letters, clock times, numbers in words, commas in numbers, "for all
x", letters as a product, words, percentages, several units, one unit, formulas (`formulas/meaning.py`) and math-verify.
That library may ignore what it cannot read, so it is asked only about calculus, and only if both sides hold the same
commands, letters and digits.

A percent sign may be left out on either side, because the question says what is counted, unless the gold answer is a
number of at most 1 without one. Units are converted only where one side has several. A single letter directly behind
its number (`5m`) is a variable. The gold answer `3,5` accepts both 3.5 and the two values; `3, 5` is a list.

Formulas of more than 4,000 characters, 60 levels or 200 factors are equal only if they are written alike. No verdict
depends on the hash seed, the thread or a library's global precision. `tests/verify/` has model-labelled cases for
`gvm-stream verify bench` in `answers.jsonl` and `forms.jsonl`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence

import msgspec

from gvm_stream.config import MathSection
from gvm_stream.verify.extraction.normalise import gold_text, normalise, squeezed
from gvm_stream.verify.extraction.units import split_unit
from gvm_stream.verify.math.calculus import same_by_library
from gvm_stream.verify.math.formulas.exact import TooBig
from gvm_stream.verify.math.formulas.formula import read
from gvm_stream.verify.math.formulas.meaning import Meaning
from gvm_stream.verify.math.formulas.tokens import Unreadable, is_name, is_word
from gvm_stream.verify.math.mixed_units import mixed_amount
from gvm_stream.verify.math.numbers import plain, same_plain, without_commas
from gvm_stream.verify.math.spoken import spoken_number
from gvm_stream.verify.math.words import clock, opened, option, small_option, words
from gvm_stream.verify.text_match import UnreadableGold

_GENERALITY = re.compile(
    r"""[ ,;(]+ (?: (?:for\ (?:all|any|every|each)|\\forall) \ ?(?:(?:real|positive|natural|integer|number)s?\ )*
                    [a-z](?:,\ ?[a-z])* (?:\ ?\\?in\ ?(?:\\mathbb\ ?\{[A-Z]\}|[RZNQ])\S* | \ ?(?:>\ ?0|\\ge\ ?[01]))?
                  | where\ \S+\ is\ (?:an?|any)\ (?:arbitrary\ |real\ )*constant ) \ ?\)?$""",
    re.VERBOSE,
)
_LETTERS = re.compile(r"\\(?:text|begin|end)\{[^{}]*\}|\\?[a-zA-Z]+")
_PLACEHOLDER = re.compile(r"[-?!.,;:_\s]+")
_BRACKETS = (
    (("{", re.compile(r"(?<!\\)\{")), ("}", re.compile(r"(?<!\\)\}"))),
    (("\\left", re.compile(r"\\left(?![a-z])")), ("\\right", re.compile(r"\\right(?![a-z])"))),
)


class Comparison(msgspec.Struct, frozen=True):
    equal: bool
    expected: str
    """The gold answer, normalised."""
    extracted: str
    """The answer, normalised."""
    rule: str
    """Name of the rule that decided."""


Verdict = tuple[bool, str]
"""Whether gold and answer are equal, and the name of the rule that decided."""


def compare(gold: str, answers: Sequence[str], options: MathSection) -> Comparison:
    """Compare the gold answer with the texts of an answer. Several texts are read as one list. Raise UnreadableGold if
    `readable_gold` finds a problem."""
    problem = readable_gold(gold)
    if problem:
        raise UnreadableGold(problem)
    expected = normalise(gold_text(gold))
    extracted = ", ".join(filter(None, map(normalise, answers)))
    equal, rule = _judge(expected, extracted, options)
    return Comparison(equal, expected, extracted, rule)


def readable_gold(gold: str) -> str:
    """Return what is wrong with a gold answer, in words, or an empty string if it can be compared."""
    text = normalise(gold_text(gold))
    if not text:
        return "the gold answer is empty"
    if _PLACEHOLDER.fullmatch(text):
        return f"the gold answer {text[:60]!r} is punctuation only"
    for pair in _BRACKETS:
        (many, more), (few, fewer) = sorted(((len(sign.findall(gold)), name) for name, sign in pair), reverse=True)
        if many != few:
            return f"the gold answer {text[:60]!r} has {more} without {fewer}"
    return ""


def _judge(gold: str, answer: str, options: MathSection) -> Verdict:
    for name, rule in RULES:
        verdict = rule(gold, answer, options)
        if verdict is not None:
            return verdict if isinstance(verdict, tuple) else (verdict, name)
    return False, "different texts"


def _no_answer(_: str, answer: str, __: MathSection) -> bool | None:
    return None if answer else False


def _same_text(gold: str, answer: str, _: MathSection) -> bool | None:
    return True if squeezed(gold) == squeezed(answer) else None


def _plain_numbers(gold: str, answer: str, options: MathSection) -> bool | None:
    right, got = plain(gold), plain(answer)
    if right is None or got is None:
        return None
    return same_plain(right, got, gold_precision=options.gold_precision)


def _option(gold: str, answer: str, options: MathSection) -> bool | None:
    """Compare the letters of options, whatever brackets and text they have. If only one side has a letter, compare the
    text of its option with the other side."""
    (right, content), (got, given) = option(gold), option(answer)
    if right and got:
        return right == got
    if right and not content:
        return right == small_option(answer) or None
    if content or (given and opened(answer)[:1] == "("):  # (B) 24 against 24
        return _judge(content or gold, given or answer, options)[0] or None
    return None


def _clock(gold: str, answer: str, _: MathSection) -> bool | None:
    """Compare times of day. A gold answer such as 10:30 is read as a time and not as a ratio."""
    right, got = clock(gold), clock(answer)
    if right is None or got is None:
        return None if right is None else False
    return right.seconds == got.seconds and (right.half == got.half or "" in (right.half, got.half))


def _spoken(gold: str, answer: str, options: MathSection) -> bool | None:
    """Accept a number in words for one in figures and the reverse: `twelve` is 12, `2 million` is 2000000."""
    right, got = spoken_number(opened(gold)), spoken_number(opened(answer))
    if right is None and got is None:
        return None
    return _judge(gold if right is None else str(right), answer if got is None else str(got), options)[0] or None


def _mixed_units(gold: str, answer: str, _: MathSection) -> bool | None:
    """Compare two amounts of which at least one is given in several units: 3 hours 20 minutes are 200 minutes."""
    right = mixed_amount(opened(gold))
    got = right and mixed_amount(opened(answer))
    if right is None or got is None or max(right.units, got.units) < 2:
        return None
    return (right.kind, right.amount) == (got.kind, got.amount)


def _commas(gold: str, answer: str, options: MathSection) -> bool | None:
    """Read `62,000` and `1.234,5` as one number. A decimal comma in the answer needs a decimal gold answer, because
    `3,5` may also be two numbers."""
    right, got = without_commas(gold), without_commas(answer)
    if (right, got) == (gold, answer) or ("." in got and "." not in answer + right):
        return None
    return _judge(right, got, options)[0] or None


def _generality(gold: str, answer: str, options: MathSection) -> bool | None:
    """Ignore "for all x" behind a formula, unless both sides name different domains."""
    sides = opened(gold), opened(answer)
    remarks = [match[0] for side in sides if (match := _GENERALITY.search(side[-100:]))]
    if not remarks or len({tuple(re.findall(r"[ZNQ+\d]|integer|positive|natural", one)) for one in remarks}) > 1:
        return None
    return _judge(sides[0].removesuffix(remarks[0]), sides[1].removesuffix(remarks[-1]), options)[0] or None


def _products(gold: str, answer: str, options: MathSection) -> bool | None:
    """Read a short run of letters such as `at` or `mgh` as a product if the other side has them as symbols, or if both
    sides calculate."""
    single = {run for run in _LETTERS.findall(f"{gold} {answer}") if len(run) == 1}
    calculating = all(re.search(r"[+*/^_=(]|\\(?:frac|sqrt)", side) for side in (gold, answer))

    def spelt(match: re.Match[str]) -> str:
        run = match[0]
        product = run.isalpha() and len(run) <= 4 and not is_name(run) and run not in ("and", "or")
        return " ".join(run) if product and is_word(run) and (calculating or set(run) <= single) else run

    sides = _LETTERS.sub(spelt, gold), _LETTERS.sub(spelt, answer)
    verdict = None if sides == (gold, answer) else _formula(*sides, options)
    return True if verdict and verdict[0] else None


def _words(gold: str, answer: str, _: MathSection) -> bool | None:
    """Compare a gold answer that consists of words with the words of the answer, whatever their case."""
    right = words(gold)
    return None if right is None else right == words(answer)


def _percent(gold: str, answer: str, options: MathSection) -> Verdict | None:
    """Compare a percentage with a number without the sign: 45 % is 0.45, and also 45 if the sign is optional."""
    if ("%" in gold) == ("%" in answer):
        return None
    if split_unit(answer if "%" in gold else gold)[1]:
        return False, "percent against a unit"
    value = _formula(gold, answer, options)
    if value is not None and value[0]:
        return True, "percent as a number"
    number = plain(gold)
    if not options.percent_sign_optional or (number is not None and abs(number.value) <= 1):
        return False, "percent"
    return _judge(gold.replace("%", ""), answer.replace("%", ""), options)[0], "percent sign optional"


def _unit(gold: str, answer: str, options: MathSection) -> Verdict | None:
    """Compare amounts with units. If both sides have a unit, it must be the same. If only one side has a unit, it is
    ignored where `unit_optional` is set."""
    (amount, unit), (got, got_unit) = split_unit(gold), split_unit(answer)
    if not unit and not got_unit:
        return None
    if unit and got_unit:
        return _judge(amount, got, options)[0] and unit == got_unit, "amount and unit"
    equal = options.unit_optional and _judge(amount, got, options)[0]
    return (True, "amount, unit optional") if equal else None


def _formula(gold: str, answer: str, options: MathSection) -> Verdict | None:
    """Compare both sides as formulas. Return None if one of them cannot be read or is too big to compute."""
    try:
        return Meaning(options).same(read(gold), read(answer))
    except (Unreadable, TooBig, RecursionError):
        return None


def _calculus(gold: str, answer: str, _: MathSection) -> bool | None:
    return same_by_library(gold, answer)


Rule = Callable[[str, str, MathSection], bool | Verdict | None]
# The rules are tried in this order. The first one that does not return None decides.
RULES: tuple[tuple[str, Rule], ...] = (
    ("no answer", _no_answer),
    ("same text", _same_text),
    ("plain numbers", _plain_numbers),
    ("option letter", _option),
    ("clock time", _clock),
    ("number in words", _spoken),
    ("commas in numbers", _commas),
    ("for all values", _generality),
    ("letters as a product", _products),
    ("words", _words),
    ("percent", _percent),
    ("several units", _mixed_units),
    ("unit", _unit),
    ("formula", _formula),
    ("math-verify", _calculus),
)
