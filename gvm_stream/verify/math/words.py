"""Reads answers that are no formulas: option letters, words and clock times."""

from __future__ import annotations

import re
from typing import NamedTuple

from gvm_stream.verify.extraction.options import read_option
from gvm_stream.verify.math.formulas.tokens import is_name, is_word

_CLOCK = re.compile(
    r"""0?(?P<h>\d{1,2})
    (?: :(?P<m>[0-5]\d)(?: :(?P<s>[0-5]\d))? \s*(?P<half>[ap]\.?m\.?)? | \s*(?P<only>[ap]\.?m\.?) )""",
    re.IGNORECASE | re.VERBOSE,
)
_WORDS = re.compile(r"[^\W\d_]+(?:[ '\-,.]+[^\W\d_]+)*")
_TEXT = re.compile(r"\\text\{([^{}]*)\}")


def option(text: str) -> tuple[str, str]:
    """Return the letter and the content of an option such as `(B) 24`, `B`, `B.` or `E: none of these`. Both are empty
    if the text is no option."""
    letter, content = read_option(opened(text))
    return (letter, content) if "A" <= letter <= "J" else ("", "")


def small_option(text: str) -> str:
    """Return the letter of `b`, `(b)` or `b.` as a capital, or an empty string if the text is anything else."""
    letter, content = read_option(opened(text))
    return letter.upper() if letter.islower() and not content else ""


class Time(NamedTuple):
    seconds: int
    """Seconds since midnight or noon, whichever was last."""
    half: str
    """`am` or `pm`, or an empty string if the time does not say which."""


def clock(text: str) -> Time | None:
    """Return a time of day such as `10:30`, `7:05 pm` or `19:05`, or None if the text is anything else."""
    match = _CLOCK.fullmatch(opened(text))
    if match is None or int(match["h"]) > 24:
        return None
    hour, half = int(match["h"]), (match["half"] or match["only"] or "").lower().replace(".", "")
    if half and hour > 12:
        return None
    if not half and not 1 <= hour <= 12:
        half = "pm" if 12 < hour < 24 else "am"
    return Time(hour % 12 * 3600 + int(match["m"] or 0) * 60 + int(match["s"] or 0), half)


def words(text: str) -> tuple[str, ...] | None:
    """Return the words of a text in lower case and without articles, or None if the text is a formula: `xy` is a
    product, and `No` is a word."""
    wrapped = "\\text{" in text
    text = opened(text)
    if _WORDS.fullmatch(text) is None:
        return None
    found = re.findall(r"[^\W\d_]+", text)
    if any(map(is_name, found)) or (not wrapped and not any(is_word(word) or not word.isascii() for word in found)):
        return None
    return tuple(word.lower() for word in found if word.lower() not in ("the", "a", "an") or len(found) == 1)


def opened(text: str) -> str:
    """Return the text without the `\\text{...}` around words."""
    return " ".join(_TEXT.sub(r" \1 ", text).split())
