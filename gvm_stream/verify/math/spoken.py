"""Reads numbers in English words: `twelve`, `2 million`, `one hundred and five`, `three and a half`."""

from __future__ import annotations

import re
from fractions import Fraction

_SMALL = (
    "zero one two three four five six seven eight nine ten eleven twelve thirteen fourteen fifteen sixteen seventeen "
    "eighteen nineteen"
)
_TENS = "twenty thirty forty fifty sixty seventy eighty ninety"
_UNITS = {word: number for number, word in enumerate(_SMALL.split())} | {
    word: 10 * number for number, word in enumerate(_TENS.split(), 2)
}
_SCALES = {"thousand": 10**3, "million": 10**6, "billion": 10**9, "trillion": 10**12}
_HALF = ("a half", "one half", "half")
_FIGURES = re.compile(r"\d{1,15}(?:\.\d{1,15})?")
LONGEST = 120
"""Largest number of characters of a text that is read as a number in words."""


def spoken_number(text: str) -> Fraction | None:
    """Return the value of a text that is just a number with at least one word in it, or else None."""
    text = text.lower().replace("-", " ")
    if len(text) > LONGEST or not re.search("[a-z]{3}", text):
        return None
    sign = 1
    for minus in ("minus ", "negative "):
        if text.startswith(minus):
            sign, text = -1, text.removeprefix(minus)
    whole, _, rest = text.partition(" and ")
    if rest in _HALF or text in _HALF:
        before = Fraction(0) if text in _HALF else _sum(whole.split())
        return None if before is None else sign * (before + Fraction(1, 2))
    value = _sum(text.replace(" and ", " ").split())
    return None if value is None else sign * value


def _sum(words: list[str]) -> Fraction | None:
    """Return the value of a number in words, or None if it is none. Thousands, millions and so on must come in
    descending order, each after a number below 1000 or one in figures."""
    total, part, last_scale = Fraction(0), None, 10**15
    for word in words:
        if word in _SCALES:
            if part is None or _SCALES[word] >= last_scale:
                return None
            last_scale = _SCALES[word]
            total, part = total + part * last_scale, None
        else:
            part = _more(part, word)
            if part is None:
                return None
    return total + (part or 0)


def _more(part: Fraction | None, word: str) -> Fraction | None:
    """Return `part` continued by one more word, or None if the word cannot follow. Hundreds, tens and units come in
    this order."""
    if _FIGURES.fullmatch(word):
        return Fraction(word) if part is None else None
    if word == "hundred":
        return Fraction(100) * (part or 1) if part is None or part < 100 else None
    number = _UNITS.get(word, 1 if word == "a" else None)
    if number is None:
        return None
    if part is None:
        return Fraction(number)
    room = 100 if part % 100 == 0 else 10 if part % 10 == 0 and part % 100 >= 20 else 0
    return part + number if 0 < number < room else None
