"""Prepares a response for the search for its answer: brings it to plain characters and removes the reasoning.

Everything here and in the modules that search for answers takes time linear in the length of a response.
"""

from __future__ import annotations

import re
import unicodedata

_TAG = r"(?:think|thinking|thought|thoughts|reason|reasoning|reflection|scratchpad)"
_CLOSING = re.compile(rf"[<\[◁]/{_TAG}[>\]▷]|<\|end_of_thought\|>|<\|channel\|>final<\|message\|>", re.IGNORECASE)
_OPENING = re.compile(rf"[<\[◁]{_TAG}[>\]▷]|<\|begin_of_thought\|>|<\|channel\|>analysis<\|message\|>", re.IGNORECASE)
_ANSWER_OPENING = re.compile(r"<answer>", re.IGNORECASE)
_ANSWER_CLOSING = re.compile(r"</answer>", re.IGNORECASE)

_BOLD = re.compile(r"(?<![\w)\]}])\*\*(?=\S)|(?<=\S)\*\*(?![\w(\[{\\+-])")
"""The stars of Markdown bold, which have a blank or punctuation on one side. Between operands they are a power."""

_STYLED = re.compile(
    r"\\(?:text(?:bf|it|rm|sf|tt)?|math(?:rm|bf|it|sf|tt)|boldsymbol|mbox|underline|emph) ?\{([^{}]*)\}"
)
_BLANK = re.compile(r"(?:[ \t~]|\\[,;: \\]|\\q?quad\b)+")
_SETTING_OFF = re.compile(
    r"""\\?\$ | [`"\u201c\u201d] | \\[()\[\]!] | \\(?:left|right|displaystyle)\b | \\(?=%) | </?(?:b|i|u|em|strong)>
      | (?<![\w)}*])[*_]{1,3}(?=[\w(]) | (?<=[\w).])[*_]{1,3}(?![\w({\\*])""",
    re.VERBOSE,
)
_PLAIN_FORM_OF_WIDE = {chr(code): chr(code - 0xFEE0) for code in range(0xFF01, 0xFF5F)} | {
    "\N{IDEOGRAPHIC FULL STOP}": ".\n",  # ends a sentence without a blank after it
    "\N{IDEOGRAPHIC COMMA}": ", ",
    "\N{FULLWIDTH COMMA}": ", ",
    "\N{FULLWIDTH COLON}": ": ",
}


def clean(text: str) -> str:
    """Return the text in plain characters, without the stars of Markdown bold.

    Invisible characters are removed. Blanks, full-width forms, letters and digits of mathematical alphabets, and
    decimal digits of any script become their ASCII forms. Mathematical symbols, such as a root or a minus sign, are
    kept for the reader of formulas.
    """
    if text.isascii():
        return _BOLD.sub("", text.replace("\r\n", "\n"))
    plain = {ord(character): _plain(character) for character in set(text) if not character.isascii()}
    return _BOLD.sub("", text.replace("\r\n", "\n").translate(plain))


def _plain(character: str) -> str:
    if character in _PLAIN_FORM_OF_WIDE:
        return _PLAIN_FORM_OF_WIDE[character]
    category = unicodedata.category(character)
    if category == "Nd":
        return str(unicodedata.decimal(character))
    if category == "Zs":
        return " "
    if category in ("Zl", "Zp"):
        return "\n"
    if category == "Cf" or "VARIATION SELECTOR" in unicodedata.name(character, ""):
        return ""
    if 0x1D400 <= ord(character) <= 0x1D7FF:  # the mathematical alphabets
        return unicodedata.normalize("NFKC", character)
    return character


def untypeset(text: str) -> str:
    """Return a text without what only sets its parts off: delimiters of formulas, fonts, emphasis, quotes, spacing."""
    for _ in range(3):  # fonts within fonts
        text = _STYLED.sub(r"\1", text)
    return _BLANK.sub(" ", _SETTING_OFF.sub("", text))


def after_reasoning(text: str) -> str:
    """Return the text after the last closing tag of a reasoning section, up to a section that is left open. The opening
    tag may be in the prompt."""
    closings = list(_CLOSING.finditer(text))
    visible = text[closings[-1].end() :] if closings else text
    opening = _OPENING.search(visible)
    return visible[: opening.start()] if opening else visible


def without_tags(text: str) -> str:
    """Return the text with its reasoning but without the tags, for the option that lets an answer in it count."""
    return _OPENING.sub("\n", _CLOSING.sub("\n", text))


def answer_part(text: str, marker: str) -> str | None:
    """Return the part of a response that is marked as its answer, or None if there is none.

    If `marker` is configured, the part follows its last occurrence. If it is empty, the part is what the last
    `<answer>` tags enclose.
    """
    if marker:
        _, found, answer = text.rpartition(marker)
        return answer if found else None
    openings = list(_ANSWER_OPENING.finditer(text))
    if not openings:
        return None
    answer = text[openings[-1].end() :]
    closing = _ANSWER_CLOSING.search(answer)
    return answer[: closing.start()] if closing else answer


def earlier_parts(text: str, marker: str) -> list[str]:
    """Return the texts between the markers or `<answer>` tags that come before the last one. A marker such as `=` or
    `=>` has none, because it also joins the steps of a calculation."""
    if marker:
        return text.split(marker)[1:-1] if marker.strip("=-> ") else []
    return _ANSWER_OPENING.split(_ANSWER_CLOSING.sub(" ", text))[1:-1]
