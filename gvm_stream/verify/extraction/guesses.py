"""Finds the other values that a response offers beside its answer, so that several guesses earn nothing.

Two values are offered together if the text between them only joins them, or offers a choice and corrects nothing.
"""

from __future__ import annotations

import re

from gvm_stream.verify.extraction.prose import CUE
from gvm_stream.verify.extraction.response import untypeset

REACH = 120
"""Largest number of characters between two values that are offered together."""

_CHOICE = re.compile(
    r"""\b(?: or|either|maybe|perhaps|possibl[ey]|possibility|might|may|could|alternative(?:ly)?|otherwise|guess|unless
            | candidate|(?:can\ )?also\ be|oder|ou|oppure|\u0438\u043b\u0438 )\b
      | \u6216\u8005?\u662f? | \u4e5f?\u53ef\u80fd\u662f? | \u307e\u305f\u306f | \ub610\ub294""",
    re.VERBOSE | re.IGNORECASE,
)
_JOINING = re.compile(
    r"""\b(?: and|y|et|und|e|o|also|equivalently|as\ well\ as|the|my|our|correct|la|die|a|answer
            | option|choice )\b(?!\s*=)
      | [\u548c\u4e0e] | \b[A-Za-z](?:_\{?\w{1,3}\}?)?\s*= | \n\s*(?:[a-z]+\ )?\(?\w{1,2}[.):](?=\s|$) | \\item\b""",
    re.VERBOSE | re.IGNORECASE,
)
"""Joining words, the name of an unknown, and the label of an item in a list."""
_SMALL_WORD = re.compile(
    r"""\b(?: it|that|this|there|s|is|are|be|would|but|(?:al)?though|however|else|even|well|just|another|other|second
            | next|I|think|probably|more|most|likely|equally|then|again|final|result|value )\b""",
    re.VERBOSE | re.IGNORECASE,
)
_DECISION = re.compile(
    r"""\b(?: wait|actually|rather|no|wrong|incorrect|mistake|error|forgot|missed|correct(?:ed|ion|ing)|so|thus|hence
            | therefore|gives?|get|shows?|(?:re)?check(?:ing)?|final(?:ly)? )\b""",
    re.VERBOSE | re.IGNORECASE,
)
_ROUNDED = re.compile(r"\b(?:about|approx(?:imately)?|roughly)\b|\N{ALMOST EQUAL TO}", re.IGNORECASE)
_ATOM = r"""(?: \d++(?:[.,:]\d+)* | \\[A-Za-z]++ | \((?![^()]*[a-z]{2}\b)[^()\n]+\) | [\u03c0\u221a]
              | (?<![A-Za-z'\u2019]) (?![aI]\ (?!or\b)[a-z]) [A-Za-z] (?![A-Za-z'\u2019]) )"""
_VALUE = re.compile(
    rf"[-\u2212]? {_ATOM}"
    rf"(?: (?:\ ?[-+*/^_=<>{{}}\u00d7\u2212]\ ?|\ (?=\\)|(?<=[a-z]{{2}})\ ){{0,4}} {_ATOM} )* [}}%]*",
    re.VERBOSE,
)
"""A number, a formula or a letter in a sentence without typesetting."""
_NAME = re.compile(r"^[A-Za-z] ?= ?")
_NOUN = re.compile(r" ?([^\W\d_]+)(?: [a-z]+){0,2}?(?= ?[^\w ]| (?:or|but|and)\b| ?$)")
_ENDS = re.compile(r"[ )]*(?:[.,;/\n]|and\b|or\b|$)")
_DOUBT = re.compile(r"\b(?:either|maybe|perhaps|possibly|might|could)\b[^.\n]*$", re.IGNORECASE)


def side_by_side(between: str) -> bool:
    """Return whether two announced answers with this text between them are offered together."""
    if len(between) > REACH:
        return False
    gap = untypeset(between)
    undecided = _DECISION.split(gap)[-1]
    return _joins(_after_noun(gap)[1]) or bool(_CHOICE.search(undecided) and not _ROUNDED.search(undecided))


def rival_before(text: str, start: int, end: int, *, listed: bool = False) -> str:
    """Return the value that is offered just before the answer `text[start:end]`, as in "either 30 or ...", or an empty
    string. With `listed`, the item before it in a list counts, too."""
    before = untypeset(text[max(0, start - REACH) : start])
    values = list(_VALUE.finditer(re.sub(r"\b[A-Za-z]\s*=\s*$", "", before)))
    if not values:
        return ""
    last = values[-1]
    value, lead = _NAME.sub("", last[0]), before[: last.start()]
    noun, gap = _after_noun(before[last.end() :])
    own_noun, _ = _after_noun(untypeset(text[end : end + REACH]))
    if _offers(gap):
        # "2x = 10, or x = 5" and "2 hours, or 120 minutes" say the same again
        restated = "=" in value or re.search(r"=[^,;]{0,12}$", lead) or noun not in ("", own_noun)
        return "" if restated and not (_DOUBT.search(lead) or _DOUBT.search(gap)) else value
    in_list = _joins(lead.rpartition("\n")[2]) if "\n" in gap else "." not in gap
    return value if listed and in_list and not noun and "=" not in last[0] + gap and _joins(gap) else ""


def rival_after(text: str, end: int) -> str:
    """Return the value that is offered just after the answer that ends at `end`, as in "..., but it could be 28", or an
    empty string."""
    after = untypeset(text[end : end + REACH])
    value = _VALUE.search(after)
    if value is None or _ROUNDED.search(value[0]):
        return ""
    noun, gap = _after_noun(after[: value.start()])
    other = _NAME.sub("", value[0])
    if _offers(gap):
        restated = "=" in other or (noun and _after_noun(after[value.end() :])[0] not in ("", noun))
        return "" if restated else other
    listed = re.fullmatch(r"[ )]*(?:[,;/&]|,? ?and) *", gap) and _ENDS.match(after, value.end())
    return other if listed and not noun and not re.search(r"[=<>\\]", value[0]) else ""


def said_before(before: str, after: str) -> str:
    """Return the value of the previous sentence if that differs in nothing else from the last, as in "It is 17. It is
    18." `before` and `after` are the texts around the answer."""
    before = before[-3 * REACH :]
    lead, tail = re.split(r"[.!\n]", before)[-1].lstrip(), re.split(r"[.!\n]", after[:REACH])[0]
    if len(lead + tail) > REACH or not re.search("[A-Za-z]{2}", lead):
        return ""
    lead, tail = re.escape(lead), re.escape(tail)
    same = re.search(rf"(?:^|[.!\n]) *{lead}(-?\d+(?:[.,]\d+)*|[A-Z]){tail}[.!\n]\s*{lead}$", before)
    return same[1] if same else ""


def lone_value(text: str) -> str:
    """Return the value of a text that has nothing else but words that lead on to another value, or an empty string."""
    plain = untypeset(text[:REACH].replace("\\boxed", ""))
    value = _VALUE.search(plain)
    if value is None or len(text) > REACH or not _joins(plain[: value.start()]):
        return ""
    alone = value[0] if "{" in value[0] else value[0].rstrip("}")
    return alone if side_by_side(plain[value.end() :]) else ""


def _joins(gap: str) -> bool:
    return not re.search(r"[^\W_]|[=<>\u2190-\u22ff]", _JOINING.sub(" ", _CHOICE.sub(" ", CUE.sub(" ", gap))))


def _offers(gap: str) -> bool:
    return _CHOICE.search(gap) is not None and _joins(_SMALL_WORD.sub(" ", gap))


def _after_noun(gap: str) -> tuple[str, str]:
    """Split the text behind a value into the first word of what it counts, if there is any, and the rest."""
    noun = _NOUN.match(gap)
    if noun is None or _joins(_SMALL_WORD.sub("", noun[1])) or _DECISION.search(noun[0]):
        return "", gap
    return noun[1], gap[noun.end() :]
