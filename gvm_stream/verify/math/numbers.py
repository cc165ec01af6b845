"""Reads plain numbers as exact fractions and decides when a decimal stands for another number.

Most answers are plain numbers. They are compared here, without the grammar of formulas and without evaluation.

A decimal answer of 12 significant digits stands for the exact number, or of 16 if 12 decimals can write that number
exactly. It rounds to a gold answer only if that has three significant digits and cannot be reduced as a fraction:
0.3333 is right for 0.333, but 0.1249 is wrong for 0.125.
"""

from __future__ import annotations

import re
from fractions import Fraction

import msgspec

_PLAIN = re.compile(
    r"""(?P<sign>[-+]?)\s*
    (?:(?P<whole>\d+)\s*(?:\\frac\{(?P<a>\d+)\}\{(?P<b>\d+)\}|\s(?P<c>\d+)/(?P<d>\d+))   # mixed
      |\\frac\{(?P<minus>-?)(?P<e>\d+)\}\{(?P<f>\d+)\} | (?P<g>\d+)\s*/\s*(?P<h>\d+)
      |(?P<number>[1-9]\d{0,2}(?:,\d{3})+(?:\.\d+)?|\d{1,3}(?:\ \d{3})+|\d+\.?\d*|\.\d+)
       (?:[eE](?P<exponent>[-+]?\d{1,4}))?)""",
    re.VERBOSE,
)
_THOUSANDS = re.compile(r"(?<![\d.,(\[])[1-9]\d{0,2}(?:,\d{3})+(?![\d,])")
_DECIMAL_COMMA = re.compile(r"([^\d,(\[{]*)(\d{1,3}(?:[. ]\d{3})+|\d+),(\d++[^,]*)")
LONGEST = 4000
"""Largest number of characters of a number that is read. Python itself refuses more than 4300 digits."""
FULL_PRECISION = Fraction(1, 10**12)
"""Largest relative error at which a decimal of at least `FULL_DIGITS` significant digits counts as exact."""
FULL_DIGITS = 12


class Plain(msgspec.Struct, frozen=True):
    """A number as it is written: its value, its number of digits after the point (None if it is no decimal) and its
    number of significant digits."""

    value: Fraction
    decimals: int | None = None
    significant: int = 0

    @property
    def rounded(self) -> bool:
        """True if the number may be rounded: it is a decimal whose last digit is not 0, unlike 34.0 and 15.50."""
        return self.decimals is not None and self.decimals > 0 and (self.value * 10**self.decimals) % 10 != 0


def plain(text: str) -> Plain | None:
    """Return an integer, decimal, fraction or mixed number in figures, or None if the text is anything else."""
    if len(text) > LONGEST:
        return None
    match = _PLAIN.fullmatch(text)
    if match is None:
        return None
    sign = -1 if (match["sign"] == "-") != (match["minus"] == "-") else 1
    if match["number"] is not None:
        return _decimal(sign, match["number"], int(match["exponent"] or 0))
    above = match["a"] or match["c"] or match["e"] or match["g"]
    below = match["b"] or match["d"] or match["f"] or match["h"]
    whole = match["whole"]
    if int(below) == 0 or (whole is not None and not 0 < int(above) < int(below)):  # 6 7/2 is no mixed number
        return None
    return Plain(sign * (int(whole or 0) + Fraction(int(above), int(below))))


def without_commas(text: str) -> str:
    """Return a text without thousands separators and with a point for a decimal comma. Commas in brackets separate."""
    text = _THOUSANDS.sub(lambda number: number[0].replace(",", ""), text)
    match = _DECIMAL_COMMA.fullmatch(text)
    return f"{match[1]}{re.sub('[. ]', '', match[2])}.{match[3]}" if match else text


def decimal(text: str) -> Plain:
    """Return the number of a token: digits with an optional point and exponent, or `p/q`."""
    if "/" in text:
        return Plain(Fraction(text))
    digits, _, exponent = text.lower().partition("e")
    return _decimal(1, digits, int(exponent or 0))


def _decimal(sign: int, digits: str, exponent: int) -> Plain:
    digits = digits.replace(",", "").replace(" ", "")
    whole, point, after = digits.partition(".")
    value = sign * int(whole + after or "0") * Fraction(10) ** (exponent - len(after))
    return Plain(value, len(after) - exponent if point and after else None, len((whole + after).lstrip("0")))


def same_plain(gold: Plain, answer: Plain, *, gold_precision: bool) -> bool:
    """Return whether two numbers are equal exactly, or one is a decimal that stands for the other."""
    if gold.value == answer.value:
        return True
    if answer.decimals is not None and stands_for_full(answer, gold.value):
        return True
    if not gold_precision:
        return False
    if answer.decimals is None:
        return rounds_to(gold, answer.value)
    # Of a decimal answer, only a gold answer of three digits that is no simple fraction may be the rounded form.
    unreduced = gold.decimals is not None and gold.value.denominator == 10**gold.decimals
    return unreduced and gold.significant >= 3 and _within_rounding(gold, answer.value)


def stands_for_full(decimal: Plain, exact: Fraction) -> bool:
    """Return whether the decimal is `exact` to double precision."""
    if decimal.significant < FULL_DIGITS or decimal.decimals is None or decimal.decimals <= 0:
        return False
    error = abs(decimal.value - exact)
    if 10**FULL_DIGITS % exact.denominator == 0:  # 0.3 could be written exactly: only 0.30000000000000004 is the same
        return decimal.significant > FULL_DIGITS + 3 and error <= FULL_PRECISION * abs(exact) / 1000
    return error <= FULL_PRECISION * abs(exact)


def rounds_to(gold: Plain, exact: Fraction) -> bool:
    """Return whether `gold` is a decimal to which `exact` is rounded. It must have at least two significant digits.

    A gold answer such as 0.25 is itself a simple fraction, so 15/61 is another number and not what was rounded. The
    denominator of `exact` must therefore be smaller than that of `gold`, and if `gold` has only two significant digits,
    its square must be."""
    if not gold.rounded or gold.decimals is None or gold.significant < 2:
        return False
    simplicity = exact.denominator ** (2 if gold.significant < 3 else 1)
    if simplicity >= gold.value.denominator:
        return False
    return _within_rounding(gold, exact)


def _within_rounding(gold: Plain, exact: Fraction) -> bool:
    return abs(gold.value - exact) * 2 * 10 ** (gold.decimals or 0) <= 1 and gold.value * exact > 0
