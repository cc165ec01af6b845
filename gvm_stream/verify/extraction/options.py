"""Reads the letters of options: `B`, `(B) Paris`, "I choose B", "option B is correct"."""

from __future__ import annotations

import re

from gvm_stream.verify.extraction.boxes import BoxedAnswer
from gvm_stream.verify.extraction.guesses import REACH, rival_after, said_before
from gvm_stream.verify.extraction.prose import MAX_CUES, cues
from gvm_stream.verify.extraction.response import untypeset

_LETTER = r"""(?: [(\[]\ ?(?=.\ ?[)\]]) )? (?<![A-Za-z0-9]) (?P<letter>[A-Za-z])
    (?: \ ?[)\]] | (?![A-Za-z0-9_'\N{RIGHT SINGLE QUOTATION MARK}(+-] | \ [-+*/]\ \w\b) ) (?!\ ?[+^])"""
_NAMED = r"(?i: (?:the\ )? (?:correct\ |right\ |best\ )? (?:option|choice|answer|letter) [:\s]+ )?"
_OPTION = re.compile(
    rf"{_NAMED} {_LETTER} (?: \.? | (?: \ ?: | \.\s | \ -\ | (?<=[)\]])(?![-*/_]) ) \s* (?P<content>\S.*)? )",
    re.VERBOSE | re.DOTALL,
)
_STATED = re.compile(rf"[\s-]{{0,20}} {_NAMED} {_LETTER}", re.VERBOSE)
_CHOSEN = re.compile(
    r"""(?<!not\ )(?<!n't\ )(?<!never\ ) \b(?: choose|choosing|pick|select|go\ with|going\ with
      | (?:option|choice)(?:\ is:?|\ (?:should|must|would)\ be|\ ?[:=]) )""",
    re.VERBOSE | re.IGNORECASE,
)
_CALLED_RIGHT = re.compile(
    rf"""(?:\b(?:option|choice|answer|so|thus|hence|therefore),?\ |^) {_LETTER}
        \ is\ (?:also\ )?(?:the\ )?(?:correct|right|best|answer)\b""",
    re.VERBOSE | re.IGNORECASE | re.MULTILINE,
)
_CONCLUSION = re.compile(
    rf"\b(?i:therefore|hence|thus|so|it\ is|it's|it\ must\ be),?\s+ {_NAMED} (?=[A-Z(\[]) {_LETTER} \.?\s*$", re.VERBOSE
)
_WORD_AFTER = re.compile(r" +(?!(?:because|since|as|is|and|or|not|but|for|due|with)\b)[a-z]")
_BRACKETED = re.compile(r"(?<!\w)\(([A-Z])\)")
_ANOTHER = re.compile(
    r"""(?: ^ | [,;/&\n] | \d\  | \b(?:or|and|maybe|perhaps|possibly|also) ) \ {0,3} (?:option\ )?
        (?: \(?(?P<letter>[A-J])\) | (?<!\d\ )(?P<dotted>[A-J])[.:]\ ) (?!\ (?:is|are|was|does)\b)""",
    re.VERBOSE,
)
"""The label of an option within the text of another one."""
_NEXT_OPTION = re.compile(r"[.):] [^\n]{1,200}\n *\(?([B-J])[.):] ")
_SUMMARY = re.compile(r"\W*(?:both|neither|not|all|none|only)\b|\W*[A-Z] and [A-Z]\b", re.IGNORECASE)
"""An option that refers to other options."""
_SENTENCE = re.compile(r"\.?(?:(?!\.\s|\b(?:because|since|as|while|whereas|not)\b).){0,200}")


def read_option(text: str) -> tuple[str, str]:
    """Return the letter as it is written and the content of one option, such as `(B) 24`, `b.` or `E: none of these`.
    Both are empty if the text is no option or names several."""
    plain = untypeset(text).strip()
    match = _OPTION.fullmatch(plain)
    if match is None:
        return "", ""
    letter, content = match["letter"], match["content"] or ""
    if content and not _SUMMARY.match(content):
        others = {other["letter"] or other["dotted"] for other in _ANOTHER.finditer(content)}
        others.add(rival_after(plain, match.end("letter")).strip("()"))
        if any(len(other) == 1 and other.isalpha() for other in others - {letter}):
            return "", ""
    return letter, content


def stated_options(text: str) -> list[BoxedAnswer]:
    """Return the options that sentences of a text without typesetting state as the answer, in their order."""
    found = {
        match.start("letter"): _given(text, cue.start(), match)
        for cue in (*list(_CHOSEN.finditer(text))[-MAX_CUES:], *cues(text))
        if (match := _STATED.match(text, cue.end())) and _is_letter(text, match)
    }
    for match in (*_CALLED_RIGHT.finditer(text), *_CONCLUSION.finditer(text, max(0, len(text) - 100))):
        found.setdefault(match.start("letter"), BoxedAnswer(match.start(), match.end(), match["letter"]))
    return [_with_listed(text, position, found[position]) for position in sorted(found)[-MAX_CUES:]]


def named_options(text: str) -> list[str]:
    """Return the options of a text that states no answer: the letters that are alone in its last lines, or else the
    lines that are options, or else the letters in brackets in its last line."""
    lines = [line for line in text.splitlines() if line.strip()]
    options = [read_option(line) if _OPTION.fullmatch(line.strip()) else ("", "") for line in lines]
    alone = []
    while options and options[-1][0] and not options[-1][1]:
        alone.append(options.pop()[0])
    if letters := alone or [letter for letter, _ in options if letter]:
        return letters
    last = lines[-1] if lines else ""
    return [] if re.search(r"\) (?:or|and) [A-Z]\b|(?:\bnot|n't) \(", last) else _BRACKETED.findall(last)


def _given(text: str, start: int, match: re.Match[str]) -> BoxedAnswer:
    """Return a stated option. One in brackets goes on to the end of its sentence."""
    rest = _SENTENCE.match(text, match.end())
    if rest is None or match[0][-1] not in ")]" or rest[0].startswith("."):
        return BoxedAnswer(start, match.end(), match["letter"])
    return BoxedAnswer(start, rest.end(), f"({match['letter']}) {rest[0].strip()}".strip())


def _with_listed(text: str, position: int, given: BoxedAnswer) -> BoxedAnswer:
    """Return the option whose letter is at `position` together with another one, if it begins a list of options or its
    sentence repeats the one before."""
    letter = text[position]
    if other := said_before(text[max(0, position - 3 * REACH) : position], text[position + 1 : position + REACH]):
        return given if other == letter else BoxedAnswer(given.start, given.end, f"{other} or {letter}")
    begins_line = text[max(0, position - 8) : position].rstrip(" (").endswith("\n")
    listed = begins_line and _NEXT_OPTION.match(text, position + 1)
    if not listed or ord(listed[1]) != ord(letter) + 1:
        return given
    return BoxedAnswer(given.start, listed.end(), f"{letter} or {listed[1]}")


def _is_letter(text: str, match: re.Match[str]) -> bool:
    """A letter that could be a word, such as `a`, counts only where it cannot be one: in brackets, at the end of a
    sentence, or as a capital that no noun or verb follows to which it could belong."""
    if match[0][-1] in ")]":
        return True
    if match["letter"].isupper():
        return match["letter"] not in "AI" or not _WORD_AFTER.match(text, match.end())
    return text[match.end() : match.end() + 1] in ("", ".", ",", "\n")
