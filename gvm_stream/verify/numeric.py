"""The verifiers `numeric` and `gsm8k`, which compare numbers with exact arithmetic."""

from __future__ import annotations

import re
from fractions import Fraction

from msgspec.structs import replace

from gvm_stream.config import NumericSection, VerifierSection
from gvm_stream.verify.extraction.extract import LAST_NUMBER, NUMBER, Extraction, extract, gold_answer
from gvm_stream.verify.extraction.normalise import normalise
from gvm_stream.verify.extraction.response import clean, untypeset
from gvm_stream.verify.extraction.units import split_unit
from gvm_stream.verify.math.numbers import plain, without_commas
from gvm_stream.verify.text_match import UnreadableGold, gold_text
from gvm_stream.verify.verdict import Verdict, VerdictScored, VerifyItem

_NUMBER = re.compile(
    r"""(?P<sign>[-+]?)
        (?P<whole>[0-9]{1,3}(?:,[0-9]{3})+|[0-9]*)   # thousands separators all or not at all
        (?:\.(?P<decimals>[0-9]*))?
        (?:[eE](?P<exponent>[-+]?[0-9]{1,3}))?""",
    re.VERBOSE,
)
_LONGEST_NUMBER = 1000

_FRACTION = re.compile(r"([-+]?) ?\\frac ?(\{[^{}/]+\}|\d) ?(\{[^{}/]+\}|\d)")
_POWER_OF_TEN = re.compile(r"(?:([-+]?[0-9.,]+) ?(?:\\times|\\cdot|[*x]) ?)?10 ?\^ ?[{(]? ?([-+]?[0-9]{1,3}) ?[})]?")
_MORE_THAN_A_NOUN = re.compile(
    r"""[\\<>^+!] | n't\b | \d[a-z]\b
      | \b(?:or|not|maybe|perhaps|least|most|negative|minus|half|pi|sqrt|hundred|thousand|[mb]illion)\b""",
    re.VERBOSE | re.IGNORECASE,
)
_EXPONENT = re.compile(r"\d[eE][-+]?\d|\^")
_ROUNDING = NumericSection().tolerance
"""Largest tolerance that only allows for rounding, which an integer has not had."""
_EXACTLY = NumericSection(tolerance=0)


def numeric(settings: VerifierSection, item: VerifyItem) -> Verdict:
    """Return reward 1 if the answer is one number that is near enough to the gold answer."""
    found = extract(item.response, settings.math, settings.answer_marker)
    right, options = read_number(item.answer), settings.numeric
    is_integer = right.denominator == 1 and not _EXPONENT.search(gold_answer(item.answer))
    if is_integer and options.tolerance <= _ROUNDING:
        options = replace(options, tolerance=0)
    return _verdict(right, found, options)


def gsm8k(settings: VerifierSection, item: VerifyItem) -> Verdict:
    """Return reward 1 if the answer is one number that equals the gold answer. If the response gives no answer in any
    of the usual forms, its last number counts."""
    found = extract(item.response, settings.math, settings.answer_marker, LAST_NUMBER)
    return _verdict(read_gsm8k_gold(item.answer), found, _EXACTLY)


def _verdict(right: Fraction, found: Extraction, options: NumericSection) -> Verdict:
    """Each value that the response offers must be the right number."""
    extracted, rule = ", ".join(found.answers), ""
    for answer in (part for offered in found.answers for part in offered.split(" or ")):
        got = only_number(answer)
        if got is None:
            return VerdictScored(0.0, extracted, str(right), f"{found.rule}; not one number")
        readings = (got, got / 100) if "%" in answer and abs(right) < 1 else (got,)
        if not (rule := max(near(right, reading, options) for reading in readings)):
            return VerdictScored(0.0, extracted, str(right), f"{found.rule}; different numbers")
    text = f"{found.rule}; {rule}" if rule and options is not _EXACTLY else found.rule
    return VerdictScored(float(bool(rule)), extracted, str(right), text)


def near(right: Fraction, got: Fraction, options: NumericSection) -> str:
    """Return the rule by which `got` counts as `right`, or an empty string if there is none. The tolerance is relative:
    |got - right| <= tolerance * |right|, computed exactly."""
    if got == right:
        return "equal numbers"
    if abs(got - right) <= Fraction(options.tolerance) * abs(right):
        return f"relative error at most {options.tolerance:g}"
    digits = options.significant_digits
    if digits and round_to_significant(got, digits) == round_to_significant(right, digits):
        return f"equal to {digits} significant digits"
    return ""


def round_to_significant(value: Fraction, digits: int) -> Fraction:
    """Return a value rounded to `digits` significant digits. Halves are rounded away from zero."""
    if not value:
        return value
    size = abs(value)
    exponent = (size.numerator.bit_length() - size.denominator.bit_length()) * 30103 // 100000 - 1  # at most log10
    while size >= Fraction(10) ** (exponent + 1):
        exponent += 1
    unit = Fraction(10) ** (exponent + 1 - digits)
    rounded = (size / unit + Fraction(1, 2)) // 1 * unit
    return rounded if value > 0 else -rounded


def read_number(gold: str) -> Fraction:
    """Return the number of a gold answer for `numeric`. Raise UnreadableGold if it is none."""
    answer = gold_answer(gold)
    value = parse_typeset(answer) if answer == gold.strip() else only_number(answer)
    if value is None:
        raise UnreadableGold(f"{gold[:60]!r} is not a number")
    return value


def parse_typeset(text: str) -> Fraction | None:
    """Return a number as `parse_number` does, also from LaTeX: `\\frac{1}{2}`, `1{,}250`, `3.2\\times 10^{5}`."""
    return _parse_normalised(normalise(clean(text)))


def _parse_normalised(text: str) -> Fraction | None:
    text = without_commas(text)
    if match := _FRACTION.fullmatch(text):
        text = f"{match[1]}{match[2].strip('{ }')}/{match[3].strip('{ }')}"
    elif match := _POWER_OF_TEN.fullmatch(text):
        text = f"{match[1] or 1}e{match[2]}"
    return parse_number(text)


def parse_number(text: str) -> Fraction | None:
    """Return the value of an integer, of a decimal, or of a fraction of two of these. Thousands separators and
    exponents are allowed. Return None for any other text."""
    text = text.strip().replace("\N{MINUS SIGN}", "-")
    if len(text) > _LONGEST_NUMBER:
        return None
    above, slash, below = text.partition("/")
    numerator, denominator = _parse_decimal(above), _parse_decimal(below) if slash else Fraction(1)
    return numerator / denominator if numerator is not None and denominator else None


def _parse_decimal(text: str) -> Fraction | None:
    match = _NUMBER.fullmatch(text.strip())
    if match is None or not (match["whole"] or match["decimals"]):
        return None
    decimals = match["decimals"] or ""
    digits = int(match["sign"] + match["whole"].replace(",", "") + decimals)
    return digits * Fraction(10) ** (int(match["exponent"] or 0) - len(decimals))


def read_gsm8k_gold(gold: str) -> Fraction:
    """Return the number of a worked solution, or that of a gold answer that holds one number. Raise UnreadableGold if
    there is not exactly one."""
    value = only_number(gold_answer(gold_text(gold)))
    if value is None:
        raise UnreadableGold(f"{gold[-60:]!r} does not hold one number, after #### or alone")
    return value


def only_number(text: str) -> Fraction | None:
    """Return the only number in a text, which may have a currency, unit or words around it, and a name or its
    calculation before it. Return None if there is not exactly one number, or if there is a formula."""
    if len(text) > _LONGEST_NUMBER:
        return None
    *steps, result = (step.strip() for step in re.split(r"=|\\approx", normalise(clean(text))))
    value = _amount(result)
    for step in steps:
        other = None if "/" in step or "frac" in step else _parse_normalised(step)
        if other not in (None, value) or re.search(r"\b(?:or|and)\b|[,;](?!\d)", step):  # "x = 26 or x = 27"
            return None
    return value


def _amount(text: str) -> Fraction | None:
    amount = split_unit(re.sub(r"\\dollar ?|%", "", text).strip())[0]
    if (value := _parse_normalised(amount)) is not None:
        return value
    if (mixed := plain(amount)) is not None:
        return mixed.value
    words = untypeset(amount)
    numbers = NUMBER.findall(words)
    if len(numbers) != 1 or _MORE_THAN_A_NOUN.search(words):
        return None
    return _parse_normalised(numbers[0].rstrip(".,:/"))
