"""Splits amounts into number and unit: a unit of measurement or a noun behind it, or a currency on either side."""

# ruff: noqa: RUF001  # units are written in many scripts
from __future__ import annotations

import re

from gvm_stream.verify.extraction.normalise import names

_WORDS = names("""
    meter metre kilometer kilometre centimeter centimetre millimeter millimetre micrometer nanometer inch
    inches foot feet yard mile gram kilogram milligram ton tonne pound ounce liter litre milliliter millilitre
    gallon quart pint cup second minute hour day week month year decade century newton joule watt kilowatt
    volt ampere ohm hertz pascal kelvin celsius fahrenheit coulomb tesla farad mole calorie kilojoule dollar
    cent euro penny pence rupee yuan yen degree radian unit square acre hectare knot mph kph kmh kmph bit byte
    percent people person point step way time digit
""")
_GLUED = names(
    "USD EUR GBP JPY CNY RMB INR CAD AUD CHF KRW BRL MXN "
    "km cm mm nm kg mg lb lbs oz ft yd mi ml mL sec min hr hrs kJ kW kWh Hz kHz MHz Pa kPa eV cc dm rad deg mol bps"
)
_SINGLE = names("m g s h L l J N W V A K C F")
_BLOCKED_COUNTS = names(
    "times tens hundreds thousands millions billions trillions dozens halves thirds fourths quarters fifths less plus "
    "minus is was others means equals does has this thus"
)
_SYNONYMS = {
    **dict.fromkeys(("meter", "metre"), "m"),
    **dict.fromkeys(("kilometer", "kilometre"), "km"),
    **dict.fromkeys(("centimeter", "centimetre"), "cm"),
    **dict.fromkeys(("millimeter", "millimetre"), "mm"),
    **dict.fromkeys(("inches", "inch"), "in"),
    **dict.fromkeys(("foot", "feet"), "ft"),
    **dict.fromkeys(("hour", "hr", "hrs"), "h"),
    **dict.fromkeys(("second", "sec"), "s"),
    **{"minute": "min", "gram": "g", "kilogram": "kg", "ounce": "oz", "yard": "yd", "mile": "mi"},
    **dict.fromkeys(("pound", "lbs"), "lb"),
    **dict.fromkeys(("litre", "liter", "l"), "L"),
    **dict.fromkeys(("degree", "deg", "\\circ"), "degree"),
    **dict.fromkeys(("\\dollar", "usd"), "dollar"),
    **{"€": "euro", "£": "pound sterling", "¥": "yen", "mph": "mi/h", "kmh": "km/h", "kph": "km/h", "kmph": "km/h"},
    **{"USD": "dollar", "EUR": "euro", "GBP": "pound sterling", "JPY": "yen", "CNY": "yuan", "RMB": "yuan"},
    **{"INR": "rupee", "₹": "rupee", "₽": "ruble", "₩": "won", "руб": "ruble", "рублей": "ruble"},
    **{"元": "yuan", "円": "yen", "원": "won", "厘米": "cm", "米": "m", "公里": "km", "千米": "km", "毫米": "mm"},
    **{"千克": "kg", "公斤": "kg", "克": "g", "小时": "h", "小時": "h", "分钟": "min", "秒": "s", "天": "day"},
    **{"см": "cm", "м": "m", "км": "km", "мм": "mm", "кг": "kg", "г": "g", "ч": "h", "мин": "min", "с": "s"},
    **{"joule": "J", "newton": "N", "watt": "W", "volt": "V", "square unit": "unit^2", "cubic unit": "unit^3"},
}


def _longest_first(words: frozenset[str]) -> list[str]:
    return sorted(words, key=lambda word: (-len(word), word))


_LONG = "|".join(f"{word}(?:s|es)?" for word in _longest_first(_WORDS))
_SHORT = "|".join(_longest_first(_GLUED))
_ANY = rf"(?:{_LONG}|{_SHORT}|in|{'|'.join(sorted(_SINGLE))})"
_EXPONENT = r"(?:\s*\^\s*\{?\s*-?\d\s*\}?)?"
_ONE = rf"(?:(?:square|cubic|sq\.?|cu\.?)\s+)?{_ANY}{_EXPONENT}(?:\s+(?:squared|cubed))?"
_COMPOUND = rf"{_ONE}(?:\s*(?:/|\bper\b|\\cdot|\*|\s)\s*{_ONE})*"
_SPACED_UNIT = re.compile(rf"^(?P<amount>.*?[\d)}}\w])\s+(?P<unit>{_COMPOUND})$")
_GLUED_UNIT = re.compile(
    rf"^(?P<amount>.*?\d)(?P<unit>(?:{_LONG}|{_SHORT}){_EXPONENT}(?:\s*(?:/|per)\s*{_ONE})?|m/s{_EXPONENT}|(?:km|m)/h)$"
)
_DEGREES = re.compile(r"^(?P<amount>.*[\d)}])\s*\^\s*\{?\s*\\circ\s*\}?\s*(?P<scale>[CF]?)$")
_CODES = "USD|EUR|GBP|JPY|CNY|RMB|INR|CAD|AUD|CHF|KRW|BRL|MXN"
_CURRENCY = re.compile(rf"^(?P<sign>-?)\s*(?P<unit>\\dollar|[€£¥₹₽₩]|Rs\.?|(?:{_CODES})\b)\s*(?P<amount>[\d.].*)$")
_CURRENCY_AFTER = re.compile(r"^(?P<sign>-?)(?P<amount>[\d.][\d., ]*?)\s*(?P<unit>\\dollar|[€£¥₹₽₩])$")
_TEXT = re.compile(r"\\text\{([^{}]*)\}")
_POWER_OF_TEN = r"\s*\\(?:cdot|times)\s*10\s*\^\s*(?:\d|\{\s*-?\d+\s*\})"
_PLAIN_AMOUNT = rf"(?P<amount>-?[\d.,/]+(?:{_POWER_OF_TEN}|[eE][-+]?\d+)?|-?\\frac\{{\d+\}}\{{\d+\}})"
_CLOSED_AMOUNT = r"(?=.*\d)(?:[-+\d.,/^{}() ]|(?<=\d)[eE]|\\(?:frac|sqrt|pi|times|cdot))+?"
_OTHER_SCRIPT = re.compile(rf"^{_PLAIN_AMOUNT}\s*(?P<unit>(?:(?![\u0000-\u03ff])[^\W\d_])+\.?)$")
"""An amount with a noun in a script in which no formulas are written: `15元`, `15 апельсинов`."""
_NOUN = re.compile(
    rf"^(?P<amount>{_CLOSED_AMOUNT})\s*\\text\{{\s*(?P<unit>[^\W\d_]{{2,}}(?:[ -][^\W\d_]+){{0,3}})\.?\s*\}}$"
)
"""An amount with any noun that is set as text: `6 \\text{ molecules}`."""
_NO_NOUN = re.compile(
    r"\b(?:and|or|not|no|more|less|fewer|least|most|at|about|to|over|under|minus|plus|times|hundred|thousand|million"
    r"|billion|trillion|dozen|half|halves|thirds?|fourths?|quarters?|fifths?|[a-z]+ths?|percent|negative|mod|base|if"
    r"|where|when|with|for|which|that|since|because|as|is|are|by|in|on|of|from|but|so|then|wrong|right)\b",
    re.IGNORECASE,
)
_COUNTED = re.compile(rf"^{_PLAIN_AMOUNT}\s+(?P<unit>(?!\w+ths$)[a-z]{{3,}}s)$")


LONGEST = 200
"""Largest number of characters of a text in which a unit is searched for."""


def split_unit(text: str) -> tuple[str, str]:
    """Return the amount and the unit of a normalised text. The unit is in one spelling, and empty if there is none.

    A single letter directly behind a number is a variable and no unit. After a blank or as text it is a unit.
    """
    if len(text) > LONGEST:
        return text, ""
    start = _TEXT.sub(r"\1", text, count=1) if text.startswith("\\text{") else text
    if (match := _CURRENCY.match(start) or _CURRENCY_AFTER.match(text)) is not None:
        return match["sign"] + match["amount"].strip(), _unit(match["unit"])
    if (match := _DEGREES.match(text)) is not None and _amount(match["amount"]):
        return match["amount"], f"degree {match['scale']}".strip()
    if text[-1:].isdigit() and "^" not in text and "/" not in text:
        return text, ""
    if (match := _NOUN.match(text)) is not None and not _NO_NOUN.search(match["unit"]):
        return match["amount"], _unit(match["unit"])
    open_text = _TEXT.sub(r" \1 ", text).strip().removesuffix(".")
    for pattern in (_SPACED_UNIT, _GLUED_UNIT, _OTHER_SCRIPT, _COUNTED):
        match = pattern.match(open_text)
        if match is not None and _amount(match["amount"]) and match["unit"] not in _BLOCKED_COUNTS:
            return match["amount"].strip(), _unit(match["unit"])
    return text, ""


def _amount(text: str) -> bool:
    """Return whether a text can be the amount before a unit: it has a value and no words."""
    return bool(re.search(r"\d|\\pi", text)) and not re.search(r"(?<![\\a-zA-Z])[a-zA-Z]{3,}|[=<>+]\s*$", text)


def _unit(text: str) -> str:
    """Return a unit in one spelling: singular, abbreviated, with exponents as ^2."""
    text = re.sub(r"\s*\^\s*\{?\s*(-?\d)\s*\}?", r"^\1", text)
    text = re.sub(r"\b(?:square|sq\.?)\s+([a-zA-Z]+)", r"\1^2", text)
    text = re.sub(r"\b(?:cubic|cu\.?)\s+([a-zA-Z]+)", r"\1^3", text)
    text = text.replace(" squared", "^2").replace(" cubed", "^3")
    text = re.sub(r"\s*(?:/|\bper\b)\s*", "/", text)
    return re.sub(r"\\?[^\W\d_]+|[€£¥₹₽₩]", lambda match: _singular(match[0]), text).replace(" ", "")


def _singular(word: str) -> str:
    for form in (word, word.removesuffix("s"), word.removesuffix("es")):
        if form in _SYNONYMS:
            return _SYNONYMS[form]
    return word.removesuffix("s") if len(word) > 3 else word
