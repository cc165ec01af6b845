"""Splits a normalised formula into tokens: numbers, single letters, commands, words and signs."""

from __future__ import annotations

import re
from typing import NamedTuple

from gvm_stream.verify.extraction.normalise import names


class Unreadable(ValueError):
    """Raised for a formula that the grammar does not cover. Such a formula is compared as it is written."""


class Token(NamedTuple):
    kind: str
    """One of `num`, `let` (a single letter), `cmd`, `text`, `op` and `end`."""
    text: str


END = Token("end", "")

FUNCTIONS = names(
    "sin cos tan cot sec csc sinh cosh tanh coth sech csch asin acos atan acot asec acsc arcsin arccos arctan arccot "
    "ln log lg exp gcd lcm max min floor ceil abs sgn det arg Re Im"
)
_NAMES = {name: name for name in FUNCTIONS} | {
    **{"sqrt": "sqrt", "pi": "pi", "infinity": "infty", "infty": "infty", "inf": "infty", "oo": "infty"},
    **{"arcsin": "asin", "arccos": "acos", "arctan": "atan", "arccot": "acot", "mod": "mod", "union": "cup"},
    **{"alpha": "alpha", "beta": "beta", "theta": "theta", "phi": "phi", "lambda": "lambda", "omega": "omega"},
}
_PREFIXES = ("arcsin", "arccos", "arctan", "sqrt", "sin", "cos", "tan", "cot", "log", "ln", "exp", "pi")
_SEPARATORS = {"and": ",", "or": "or", "&": ","}
_PRODUCT_FAMILIES = tuple(map(set, ("abc", "xyzt", "pqrs", "ijkmn", "uvw", "xyab")))

_TOKEN = re.compile(
    r"""(?P<space>\s+)
    |(?P<rep>\d*\.\d*\\overline\s*\{\d+\})
    |(?P<num>(?:\d+(?:\.\d+)?|\.\d+)(?:[eE][+-]?\d{1,4}(?![\w.]))?)
    |\\text\{(?P<text>[^{}]*)\}
    |(?P<derivative>\\frac\{\ ?d\ ?(?:\^\{?\d\}?\ ?)?(?:[a-zA-Z]|\\[a-z]+)(?:_\w|_\{\w+\})?\ ?\}
                    \{\ ?d\ ?(?:[a-z]|\\[a-z]+)(?:\^\d|\^\{\d\})?\ ?\} | d[a-zA-Z]\ ?/\ ?d[a-z]\b)
    |(?P<cmd>\\[a-zA-Z]+|\\\\|\\[{}|])
    |(?P<run>[a-zA-Z]+)
    |(?P<op>[-+*/^_=<>()\[\]{}|,;:!&%'])
    |(?P<dots>\.\.\.)""",
    re.VERBOSE,
)
_MODULUS = re.compile(r"\(\s*(?:\\text\{)?\s*(?:\\b?)?mod(?:ulo)?\s*\}?\s*([^()]*)\)")
LONGEST = 4000
"""Largest number of characters of a formula that is read. A longer formula is compared as it is written."""


def tokenise(text: str) -> list[Token]:
    """Return the tokens of a formula. Raise Unreadable if it is too long or has a character of no token."""
    if len(text) > LONGEST:
        raise Unreadable(f"a formula of {len(text)} characters is longer than {LONGEST}")
    text = _MODULUS.sub(r"\\pmod{\1}", text)
    tokens: list[Token] = []
    position, spaced = 0, False
    while position < len(text):
        match = _TOKEN.match(text, position)
        if match is None:
            raise Unreadable(f"{text[position]!r} has no meaning in a formula")
        position = match.end()
        kind = match.lastgroup or ""
        if kind == "space":
            spaced = True
            continue
        tokens += _tokens_of(kind, match[kind], glued=bool(tokens) and tokens[-1].kind == "num" and not spaced)
        spaced = False
    return tokens


def _tokens_of(kind: str, text: str, *, glued: bool) -> list[Token]:
    if kind == "rep":
        return [Token("num", _repeating(text))]
    if kind == "derivative":  # a symbol of its own: the d of dy/dx does not cancel
        return [Token("let", re.sub(r"\\frac|[{} /]", "", text))]
    if kind == "text":
        return _text(text)
    if kind == "run":
        return _letters(text, glued=glued)
    if kind == "cmd":
        name = "{" if text == "\\{" else "}" if text == "\\}" else text[1:]
        return [Token("cmd", _NAMES.get(name, name))]
    return [Token(kind, text)]


def _repeating(text: str) -> str:
    """Return a repeating decimal as a fraction of integers: 0.1(6) is (16 - 1) / 90."""
    plain, _, block = text.partition("\\overline")
    block = block.strip(" {}")
    whole, _, decimals = plain.partition(".")
    before = int((whole + decimals) or "0")
    return f"{int(f'{before}{block}') - before}/{(10 ** len(block) - 1) * 10 ** len(decimals)}"


def _text(text: str) -> list[Token]:
    """Return the tokens of the words in a `\\text`. Commas, semicolons and joining words become separators."""
    tokens: list[Token] = []
    for piece in re.findall(r"[,;]|[^,;]+", text):
        words = piece.split()
        phrase: list[str] = []
        for word in [*words, ""]:
            if word and word.lower() not in _SEPARATORS and word not in ",;":
                phrase.append(word)
                continue
            if phrase:
                joined = " ".join(phrase)
                tokens.append(Token("let", joined) if _is_letter(joined) else Token("text", joined.lower()))
                phrase = []
            if word:
                tokens.append(Token("op", _SEPARATORS.get(word.lower(), ",")))
    return tokens


def _is_letter(text: str) -> bool:
    return len(text) == 1 and text.isascii() and text.isalpha()


def _letters(run: str, *, glued: bool) -> list[Token]:
    """Return the tokens of a run of letters: a mathematical name, a word, or a product of single letters."""
    if run.lower() in _SEPARATORS:
        return [Token("op", _SEPARATORS[run.lower()])]
    if run in _NAMES:
        return [Token("cmd", _NAMES[run])]
    for prefix in _PREFIXES:
        if run.startswith(prefix) and len(run) <= len(prefix) + 1:
            return [*_letters(prefix, glued=glued), *_letters(run[len(prefix) :], glued=False)]
    if is_word(run) and not glued:
        return [Token("text", run.lower())]
    return [Token("let", letter) for letter in run]


def is_name(run: str) -> bool:
    """Return whether a run of letters is a mathematical name, some with one more letter: `pi`, `infinity`, `sinx`."""
    return run in _NAMES or any(run.startswith(prefix) and len(run) <= len(prefix) + 1 for prefix in _PREFIXES)


def is_word(run: str) -> bool:
    """Return whether a run of letters is a word such as `north` or `No`, and no product such as `xy`, `abc` or `AB`."""
    if len(run) == 1:
        return False
    if len(run) == 2:
        return run.istitle() or run in ("no", "on", "up", "of", "is", "if", "to", "in", "at", "by", "it", "do", "so")
    return not (run.isupper() or any(set(run) <= family for family in _PRODUCT_FAMILIES))
