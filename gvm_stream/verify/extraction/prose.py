"""Finds answers in sentences: "The answer is ...", "#### ...", "Answer: ..." or else the closing sentence."""

from __future__ import annotations

import re

from gvm_stream.verify.extraction.boxes import BoxedAnswer, has_unit
from gvm_stream.verify.extraction.normalise import normalise
from gvm_stream.verify.extraction.units import split_unit

LONGEST_CLAUSE = 600
LONGEST_CLOSING = 1000
MAX_CUES = 32
"""Largest number of statements of an answer that are read. The last ones count."""

_TO_ITS_VERB = r"[^.\n:=!?$\\]{0,60}?"
_ENGLISH = rf"""\b(?: final\s+(?:answer|result|value|solution) | answers? | ans | solutions? )\b
    (?: {_TO_ITS_VERB} (?: \b(?:is|are|equals?|was|(?:would|should|must|will)\s+be)\b | [:=] | -> ) | [ \t\#*_]*\n )"""
_EUROPEAN = rf"""\b(?:respuesta|resposta|risposta|r\u00e9ponse|antwort|wynik)\b
    {_TO_ITS_VERB} (?: \b(?:es|est|ist|lautet)\b | (?<!\w)[\u00e9\u00e8](?!\w) | [:=] )"""
_SLAVIC = r"(?:\u043e\u0442\u0432\u0435\u0442|\u0432\u0456\u0434\u043f\u043e\u0432\u0456\u0434\u044c)\s*[:=\u2014-]"
_CHINESE = (
    r"(?:\u7b54\u6848|\u7b54)\s*(?:\u662f|\u4e3a|\u70ba|\u9009|[:=])|[\u6545\u5e94\u4ee5\u6b64]\u9009\u62e9?(?!\u9879)"
)
_JAPANESE = r"\u7b54\u3048\s*(?:\u306f|:)"
_KOREAN = r"(?:\uc815\ub2f5|\ub2f5)(?:\uc740|\s*:)"
_GSM8K = r"(?<!\#)\#{4}(?=[ \t]*[-+]?[$\\]?[-+]?[.\d\\({])(?![ \t]*\d+[.):][ \t]+[a-z])"  # but not a heading
_REPLY = r"^A:(?=[ \t]*[-+]?\$?\.?\d[^\n]*+\s*+\Z)"
CUE = re.compile(
    rf"""(?: {_ENGLISH} | {_EUROPEAN} | {_SLAVIC} | {_CHINESE} | {_JAPANESE} | {_KOREAN} | {_GSM8K} | {_REPLY} )
        (?: [\s:]* \b(?:thus|therefore|then|simply|just|indeed|exactly|about|approximately|roughly|probably|likely
                       |clearly|definitely|given\s+by|equal\s+to|as\s+follows|option|choice)\b )* [ \t:=*_]*""",
    re.VERBOSE | re.IGNORECASE | re.MULTILINE,
)
"""The words that announce an answer in English, Spanish, French, German, Portuguese, Italian, Polish, Russian,
Ukrainian, Chinese, Japanese and Korean, the `####` of GSM8K, and `A:` before a number in the last line."""

_PIECE = re.compile(
    r"""(?P<formula> \$\$[^$]{1,600}\$\$ | (?<!\\)\$(?=\S)(?:[^$\n\\]|\\.){1,600}(?<=\S)\$(?!\d) | \$\ [^$\n]{1,600}\ \$
                   | \\\((?:[^\\]|\\(?!\))){1,600}\\\) | \\\[(?:[^\\]|\\(?!\])){1,600}\\\] )
      | (?P<stop> [.?](?=["')\]*_`]*(?:\s|$)) | !+(?=["')\]*_`.]*(?:\s+(?![=<>+*/^-])|$)) | \n | \N{EM DASH} )
      | (?P<reason> ,?\s(?: because|since|which|where|as(?!\s+well)|so|after|hence|therefore|thus
                          | due\ to|for\s+(?:all|any|each|every) )\b | ;\s+(?:and\s+)?(?:we|this|that|it|so)\b )""",
    re.VERBOSE,
)
"""A formula in delimiters, the end of a sentence, or the beginning of an explanation. A full stop inside a formula ends
no sentence, a dollar sign before a sum of money opens no formula, and an exclamation mark that ends a sentence is no
factorial."""

_WORD = re.compile(r"(?<![A-Za-z\\])[A-Za-z]{2,}")
_NAMED = re.compile(r"\\(?:text|mathrm|mbox|textbf|operatorname)\s*\{[^{}]*\}|\\[A-Za-z]+")
_MATHEMATICAL_WORD = re.compile(
    r"(?:arc)?(?:sin|cos|tan)h?|cot|sec|csc|log|ln|exp|sqrt|pi|inf(?:inity)?|mod|gcd|lcm|max|min|and|or|percent|times"
    r"|plus|minus|over|choose|factorial|squared|cubed|degrees?|[mb]illion|thousand|hundred|dozen",
    re.IGNORECASE,
)
_WORD_OF_TWO_LETTERS = re.compile(
    r"is|of|to|in|we|it|as|at|by|be|he|an|on|so|if|do|no|my|us|am|me|up|go", re.IGNORECASE
)
_UNCERTAIN = re.compile(
    r"\b(?:or|any|maybe|perhaps|possibly|either|unless|not|neither|another|other|guess|might|could|except|consider|check|examine)\b",
    re.IGNORECASE,
)
_DOUBT = re.compile(r"\b(?:not|cannot|never|maybe|perhaps|possibly|might|could)\b|n't\b", re.IGNORECASE)
_COUNTED = re.compile(
    r"(?P<value>.*(?:[\d)}\]]|\\[A-Za-z]+))\s+(?P<noun>(?:[A-Za-z]{3,}|of)(?:[ -][a-z]{2,}){0,3})", re.DOTALL
)
_COPULA = re.compile(
    r"""\b(?: is|are|was|were|be|equals?|equal\ to|gives?|yields?|gets?|have|has|had|makes?|obtains?|finds?|needs?
            | costs?|takes?|pays?|earns?|spends?|saves?|leaves?|receives?|contains?|remains?
            | concludes?|follows|implies|means )\b (?:\s+(?:that|called|named)\b)? \s*[:=]?\s*
      | (?<=[A-Za-z]{3})(?:\s*=|:(?=\s))\s* | (?<=\d)\s*=\s*(?=(?:\\\$)?\d[\d,.]*\s+[A-Za-z]{2})""",
    re.VERBOSE | re.IGNORECASE,
)
"""The verb or sign between the quantity asked for and its value. An equals sign counts only after words or before an
amount."""
_STATES = re.compile(r"is|are|equal|.*[=:]", re.IGNORECASE)
"""The verbs and signs of `_COPULA` that state a value even if the sentence breaks off. "She has 5" may continue."""
_AMOUNT = re.compile(
    r"""(?P<circumstance> \b(?:in|after|for|over|during|within|with|from|on|at|per|every|all|the|these|her|his|their
                              |out\ of)\ )?
        (?<!\S) (?P<value> -?(?:\\\$|[\u20ac\u00a3])? (?:\d+(?:[.,/]\d+)*|\\d?frac\{\d+\}\{\d+\}) (?:\\?%)?
                           (?:\ (?:hundred|thousand|[mb]illion|dozen))? ) (?=,?\ |$)""",
    re.VERBOSE | re.IGNORECASE,
)
"""A number between words. After a preposition or an article it tells a circumstance: "in 3 hours", "the 5 boxes"."""
_UNSETTLED = re.compile(
    r"""\b(?: or|either|wrong|incorrect|let|(?:between|least|most|than|up\ to|step|case|equation)(?=\ \W*\d)
            | to\ (?:consider|check|find|solve|try)|we\ (?:need|have|want)\ to|(?:start|begin)s?\ with|and\ a\ half
            | (?<=\d\ )(?:cases?|equations?|unknowns?|variables?|squared|cubed|factorial|pi|thirds|halves|[b-z])
            | (?:negative|minus|twice|(?:half|root|square)\ of)(?=\ \d) )\b | ^(?:first|next)\b""",
    re.VERBOSE | re.IGNORECASE,
)
"""Words by which a number is a guess, a bound, a step on the way, or only a part of the value."""
_CONCLUSION = re.compile(
    r"^\s*(?:(?:so|thus|therefore|hence|then|finally|consequently|and|\\therefore|\N{THEREFORE})\b[,:]?\s*)+",
    re.IGNORECASE,
)
_SUPPOSITION = re.compile(
    r"\s*(?:\W*(?:so|now|then|but|and|first|next|wait|hmm|ok|okay)\b[,:]?\s*)*"
    r"(?:suppose|let|assume|if|consider|try|when|say|maybe|perhaps|given|recall|note|check|the case)\b",
    re.IGNORECASE,
)
_EXPLANATION = re.compile(r",?\s(?:which|because|since|as(?! \W*\d| an? ))\b.*", re.DOTALL)
_COURTESY = re.compile(
    r"(?:(?:we|we're|i|i'm|and|that|that's|this|is|are|am)\s+)*(?:done|q\.?e\.?d|hope|let me know|good luck|the end)\b",
    re.IGNORECASE,
)
_END_MARK = re.compile(r"(?:\s*(?:\\(?:square|blacksquare|checkmark|qed)\b|[\u2713\u2714\u2705\u220e\u25a1\u25a0]))+$")
_BEFORE = re.compile(r"\s+(?:(?<=\n)[-*+\u2022]\s+)?")
"""Blanks before an answer, with the bullet if the answer is the item of a list."""
_ASIDE = re.compile(r"\s+\((?:[^()\d]*|(?!\s*(?:mod|base|or|and)\b)[^()]*(?<![A-Za-z\\])[A-Za-z]{3,}[^()]*)\)?$")
"""A remark in brackets at the end of an answer. It has no figures, or it has words."""
_AROUND = " \t\n\"'`*_;,:"
_POLITE_ENDING = re.compile(
    r"\s*(?:\u3067\u3059|\u3067\u3042\u308b|\u3060|\uc785\ub2c8\ub2e4|\uc774\ub2e4|\uc608\uc694)$"
)


def cues(text: str) -> list[re.Match[str]]:
    """Return the last announcements of an answer, without those such as "the answer cannot be"."""
    return [cue for cue in list(CUE.finditer(text))[-MAX_CUES:] if not _DOUBT.search(cue[0])]


def stated_answers(text: str) -> list[BoxedAnswer]:
    """Return the answers that follow the last cues, in their order. A cue without an answer behind it is left out."""
    given: list[BoxedAnswer] = []
    end = 0
    for cue in cues(text):
        if cue.start() < end:  # inside the previous answer
            continue
        answer, stop = clause(text, cue.end())
        if answer and (len(_words(answer)) <= 6 or cue[0].startswith("#")):
            given.append(BoxedAnswer(cue.start(), stop, answer))
            end = stop
    return given


def clause(text: str, start: int) -> tuple[str, int]:
    """Return the answer that begins at `start`, without the delimiters of formulas, and the place where it ends."""
    bullet = _BEFORE.match(text, start)
    start = bullet.end() if bullet else start
    stop = min(len(text), start + LONGEST_CLAUSE)
    parts, position = [], start
    for piece in _PIECE.finditer(text, start, stop):
        parts.append(_money(text[position : piece.start()]))
        position = piece.end()
        if piece["formula"] is None:
            return _without_sentence("".join(parts)), piece.start()
        parts.append(_undelimited(piece["formula"]))
    if stop < len(text):
        return "", stop  # no sentence is that long
    parts.append(_money(text[position:stop]))
    return _without_sentence("".join(parts)), stop


def closing_answer(text: str) -> str:
    """Return the value in which the last sentence ends, or an empty string. A number in a sentence that is unfinished
    or supposes something is no answer."""
    body = text.strip()
    sentences = _sentences(body[-LONGEST_CLOSING:])
    while len(sentences) > 1 and _COURTESY.match(sentences[-1][0]):
        sentences.pop()
    if not sentences:
        return ""
    sentence, finished = sentences[-1]
    previous = sentences[-2][0] if len(sentences) > 1 else ""
    if _SUPPOSITION.match(sentence) or (_SUPPOSITION.match(previous) and not _words(sentence)):
        return ""
    whole = trimmed(_CONCLUSION.sub("", sentence, count=1))
    if len(sentences) == 1 and len(whole.split()) == 1:
        return whole
    concluding = _CONCLUSION.match(sentence) is not None
    plain = _EXPLANATION.sub("", whole, count=1)
    return _ending(plain, finished, concluding) or _ending(whole, finished, concluding)


def _ending(sentence: str, finished: bool, concluding: bool) -> str:
    """Return the value that a sentence consists of or ends in, or an empty string. If the sentence is finished, a noun
    may follow the value, and the value may be a single word."""
    if is_expression(sentence):
        return sentence
    if _DOUBT.search(sentence):
        return ""
    copulas = list(_COPULA.finditer(sentence))
    value = trimmed(sentence[copulas[-1].end() :]) if copulas else ""
    stated = bool(value) and (finished or "=" in value or _STATES.match(copulas[-1][0]) is not None)
    if stated or concluding:
        value = _without_noun(value or sentence) if finished else value or sentence
        if _is_value(value):
            return value.removesuffix(" times")
    if not finished:
        return ""
    return _only_amount(sentence) or (value if len(value.split()) == 1 else "")


def _only_amount(sentence: str) -> str:
    """Return the one number that a sentence states beside its calculation and circumstances, or an empty string."""
    result = sentence.rpartition("=")[2]
    if _UNSETTLED.search(result) or re.search(r"[\d\\^+<>]", _AMOUNT.sub("", result)):
        return ""
    amounts = list(_AMOUNT.finditer(result))
    stated = [amount for amount in amounts if not amount["circumstance"]] or amounts
    if len(stated) != 1:
        return ""
    with_unit = " ".join(result[stated[0].start("value") :].split()[:2])
    return with_unit if stated[0]["value"][0].isdigit() and has_unit(with_unit) else stated[0]["value"]


def is_expression(text: str) -> bool:
    """Return whether a text holds mathematics and no words of a sentence."""
    if not any(character.isdigit() or character in "\\=" or not character.isascii() for character in text):
        return len(text) == 1 and text.isalpha()
    return not _words(text)


def is_prose(text: str) -> bool:
    """Return whether a text is several sentences or lines of words, and so a solution rather than an answer."""
    return len(_words(text)) >= 4 and sum(len(_words(sentence)) >= 2 for sentence, _ in _sentences(text)) > 1


def _is_value(text: str) -> bool:
    return is_expression(text) or (has_unit(text) and not _words(split_unit(normalise(text))[0]))


def trimmed(text: str) -> str:
    """Return an answer without what surrounds it in a sentence: blanks, quotes, emphasis, a full stop."""
    if text.rstrip().endswith("}") and text.count("}") > text.count("{"):  # of {"answer": 18}
        text = text.rstrip()[:-1]
    answer = _END_MARK.sub("", text).strip(_AROUND).rstrip(".?").rstrip(_AROUND).lstrip("= ").removesuffix(" -")
    return answer if answer.isascii() else _POLITE_ENDING.sub("", answer)


def _sentences(text: str) -> list[tuple[str, bool]]:
    """Return the sentences without the delimiters of formulas, each with whether it is finished. A question mark
    finishes no sentence."""
    sentences: list[tuple[str, bool]] = []
    parts: list[str] = []
    position = 0

    def end(finished: bool) -> None:
        sentence = "".join(parts).strip()
        parts.clear()
        if trimmed(sentence):
            sentences.append((sentence, finished))

    for piece in _PIECE.finditer(text):
        if piece["reason"] is not None:
            continue
        parts.append(_money(text[position : piece.start()]))
        position = piece.end()
        if piece["formula"] is not None:
            parts.append(_undelimited(piece["formula"]))
        else:
            end(finished=piece["stop"].startswith((".", "!")))
    parts.append(_money(text[position:]))
    end(finished=False)
    return sentences


def _without_sentence(text: str) -> str:
    """Return the value of a sentence, such as the 5 of "the total is 5 apples". Return any other text as it is."""
    answer = trimmed(text)
    calculation, _, result = answer.rpartition("=")
    in_words = re.search(r"\d [a-z]{3}|\$", calculation) and re.search(r"[-+*/]", calculation)
    if in_words and not (_UNCERTAIN.search(answer) or re.search(r"\band\b|[,;] ", answer)):
        answer = result.strip()  # "9 pupils / 36 pupils = 25%"
    if is_expression(answer) or _UNCERTAIN.search(answer):
        return answer
    answer = _ASIDE.sub("", answer)
    copulas = list(_COPULA.finditer(answer))
    if copulas and (value := _without_noun(answer[copulas[-1].end() :])) and _is_value(value):
        return value
    return _without_noun(answer)


def _without_noun(text: str) -> str:
    """Return the number of an amount, such as the 5 of "5 different ways". Units and words of quantity are kept."""
    counted = _COUNTED.fullmatch(text)
    if counted is None or not is_expression(counted["value"]) or _UNCERTAIN.search(counted["noun"]):
        return text
    quantity = any(_MATHEMATICAL_WORD.fullmatch(word) for word in re.split("[ -]", counted["noun"]))
    return text if quantity or _is_value(text) else counted["value"]


def _words(text: str) -> list[str]:
    """Return the words of prose in a text, without function names, products of two letters and commands."""
    words = _WORD.findall(_NAMED.sub(" ", text))
    return [
        word
        for word in words
        if (len(word) > 2 and not _MATHEMATICAL_WORD.fullmatch(word)) or _WORD_OF_TWO_LETTERS.fullmatch(word)
    ]


def _undelimited(formula: str) -> str:
    return formula[2:-2] if formula.startswith("\\") else formula.strip("$")


def _money(text: str) -> str:
    """Return the text with its dollar signs escaped. Outside of formulas they are signs of money."""
    return text.replace("$", "\\$").replace("\\\\$", "\\$")
