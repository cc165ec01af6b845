"""Brings texts to one spelling where there are several: Unicode, LaTeX styles, spacing, brackets, words for symbols.

This does not change what a formula says. Unknown commands stay in the text, so that they count in the comparison.
"""

from __future__ import annotations

import re

from gvm_stream.verify.extraction.characters import latex


def names(text: str) -> frozenset[str]:
    return frozenset(text.split())


_SYNONYMS = {
    **dict.fromkeys(("dfrac", "tfrac", "cfrac"), "frac"),
    **{"dbinom": "binom", "tbinom": "binom", "leq": "le", "leqslant": "le", "geq": "ge", "geqslant": "ge"},
    **{"neq": "ne", "varnothing": "emptyset", "smallsetminus": "setminus", "backslash": "setminus", "dots": "ldots"},
    **{"cdots": "ldots", "div": "/", "lt": "<", "gt": ">", "colon": ":", "ast": "*", "mid": "|", "vert": "|"},
    **{"lvert": "|", "rvert": "|", "lbrack": "[", "rbrack": "]", "lbrace": r"\{", "rbrace": r"\}", "wedge": "land"},
    **{"vee": "lor", "varphi": "phi", "varepsilon": "epsilon", "simeq": "approx", "thickapprox": "approx"},
    **{"rightarrow": "to", "Rightarrow": "implies", "bar": "overline", "sim": "approx", "degree": r"^{\circ}"},
    **{"arccos": "acos", "arcsin": "asin", "arctan": "atan", "percent": "%", "lnot": "neg", "prime": "'"},
}
_DROPPED = names("""
    left right big Big bigg Bigg bigl bigr Bigl Bigr biggl biggr Biggl Biggr displaystyle textstyle scriptstyle limits
    nolimits mathstrut tiny small normalsize large Large LARGE huge Huge bf rm it sf tt bfseries centering mathopen
    quad qquad thinspace medspace enspace space hfill mathclose hline therefore
""")
_COMMAND = re.compile(r"\\([a-zA-Z]+)\*?")
_OPEN_SYSTEM = re.compile(
    r"\\left\s*\\(?:\{|lbrace)\s*\\begin\{(array|aligned|matrix|gathered|split)\}(?:\{[lcr| ]*\})?"
    r"(.*?)\\end\{\1\}\s*\\right\s*\.",
    re.DOTALL,
)
_ALIGNED_SIGN = re.compile(r"\s*&\s*=\s*&?|\s*=\s*&")
_DELIMITERS = re.compile(r"(?<!\\)\\[()\[\]]")
_CHOICE = re.compile(r"\{([^{}]*?)\\choose\b([^{}]*?)\}")
_SPACES = re.compile(r"\\[,;: >]|~|\s+")
_WRAPPERS = (
    "boxed|fbox|underline|mathbf|boldsymbol|bm|mathit|mathsf|mathnormal|pmb|mathtt|mbox|ensuremath|mathord|phantom"
)
_WRAPPED = re.compile(rf"\\(?:{_WRAPPERS})\s*\{{")
_COLOUR = re.compile(
    r"\\(?:textcolor|colorbox)\s*(?:\[[^\]]*\])?\{[^{}]*\}\s*\{|\\color\s*(?:\[[^\]]*\])?\{[^{}]*\}\s*"
)
_TEXT = re.compile(
    r"\\(?:text|textbf|textit|textrm|textsf|texttt|textnormal|emph|mathrm|operatorname|mbox)\s*\{([^{}]*)\}"
)
_PER_CENT = re.compile(r"(?<=[\d}\s)])\s*(?:\\text\{\s*)?(?:per\s?cent|percentage|pct)\b\.?(?:\s*\})?")
_LEAD_IN = re.compile(
    r"^(?:(?:so|thus|hence|therefore)[, ]+)?(?:the\s+)?(?:[a-z]+\s+){0,4}?(?:answers?|results?|values?|solutions?|it)"
    r"\s*(?:is|are|equals|=|:)[: ]\s*",
    re.IGNORECASE,
)
_GROUPED_DIGITS = re.compile(
    r"(?<![\d.,])\d{1,3}(?:(?:\{,\}(?:\\!)?|,?\\!|\\,) ?\d{3})+(?!\d)|^[1-9]\d{0,2}(?:(?:,\\,|, ?)0\d\d)+$"
)
"""Thousands separators that cannot be the commas of a list."""
_ORDINAL = re.compile(
    r"(?<=\d) ?(?:\^\{ ?(?:\\text\{ ?)?(?:st|nd|rd|th) ?\}\}?|\^?\\text\{ ?-?(?:st|nd|rd|th) ?\}"
    r"|(?:(?<=1)st|(?<=2)nd|(?<=3)rd|(?<=\d)-?th)\b)(?=$| ?\\text| [a-z]{3})"
)
_BRACED_SIGN = re.compile(r"(?<![\^_])\{([,:.=])\}")
_INTERVAL = re.compile(r"(^|\\cup|\\cap|\\in|=) ?([\[\]])([^\[\],;]+[,;][^\[\],;]+)([\[\]])(?= ?(?:$|\\c[ua]p))")
"""An interval in square brackets. In French, one that is turned outwards is open."""
_DECIMAL_COMMA = re.compile(r"(?<![\d.,])(?P<whole>\d{1,3}(?:(?:\.|\\,)\d{3})+|\d+)\{,\}(?P<after>\d+)(?![\d{])")
"""A decimal comma, as in `3{,}5` and `1.234{,}5`. `_with_point` leaves out `10{,}000`, which is ten thousand."""
_TIGHT = re.compile(r"(?<![0-9A-Za-z]) | (?![0-9A-Za-z])")
_ONE_IN_BRACES = re.compile(r"([\^_])\{([0-9A-Za-z])\}")
_BOX = re.compile(r"\\(?:boxed|fbox)\s*(?=\{)")
LONGEST = 20_000
"""Largest number of characters of a text that is normalised. A longer text is compared as it is written."""
MAX_WRAPPERS = 200
"""Largest number of boxes, colours and the like that are removed from one text."""
_BRACKETS = {"(": ")", "[": "]", "{": "}"}


def gold_text(gold: str) -> str:
    """Return the answer in a gold column: the text after the last `####`, in the last box, or all of it."""
    if "####" in gold:
        gold = gold.rpartition("####")[2]
    boxes = list(_BOX.finditer(gold))
    if boxes:
        inside = _braced(gold, boxes[-1].end())
        gold = inside if inside is not None else gold
    return gold


def normalise(text: str) -> str:
    """Return the text in one spelling. Words stay in `\\text{...}`, and several blanks become one."""
    if len(text) > LONGEST:
        return text.strip()
    text = latex(text)
    if "&" in text or "\\left" in text:
        text = _ALIGNED_SIGN.sub("=", _OPEN_SYSTEM.sub(r"\\begin{cases}\2\\end{cases}", text))
    text = _DECIMAL_COMMA.sub(_with_point, text)
    text = _GROUPED_DIGITS.sub(lambda match: re.sub(r"\D", "", match[0]), text)
    text = _BRACED_SIGN.sub(r"\1", text).replace("\\!", "").replace("\\$", "\\dollar ").replace("$", " ")
    text = _CHOICE.sub(r"\\binom{\1}{\2}", _DELIMITERS.sub(" ", text)).replace("...", "\\ldots ")
    text = text.replace("\\%", "%").replace("\\|", "|").replace("\\#", "#")
    text = _unwrap(text)
    text = _TEXT.sub(_words, text)
    text = _COMMAND.sub(_command, text)
    text = _SPACES.sub(" ", text.replace("\\\\", "\0")).replace("\0", "\\\\")
    text = text.replace("<=", r"\le ").replace(">=", r"\ge ").replace("!=", r"\ne ").replace("==", "=")
    text = _PER_CENT.sub("%", text).strip(" *").lstrip("= ").replace("**", "^")
    text = text.rstrip(" .,;:")
    text = _LEAD_IN.sub("", _bare_words(text)).strip()
    return _outer_brackets(_INTERVAL.sub(_interval, _ORDINAL.sub("", text)))


def _interval(match: re.Match[str]) -> str:
    return match[1] + match[2].replace("]", "(") + match[3] + match[4].replace("[", ")")


def _with_point(match: re.Match[str]) -> str:
    whole, after = match["whole"], match["after"]
    if len(after) == 3 and len(whole) <= 3 and whole != "0":
        return match[0]
    return f"{re.sub(r'[^0-9]', '', whole)}.{after}"


def squeezed(text: str) -> str:
    """Return a normalised text without the blanks and braces that have no meaning, for literal comparison."""
    return _ONE_IN_BRACES.sub(r"\1\2", _TIGHT.sub("", text))


def _command(match: re.Match[str]) -> str:
    name = match[1]
    if name in _DROPPED:
        return " "
    synonym = _SYNONYMS.get(name)
    if synonym is None:
        return match[0]
    return f"\\{synonym}" if synonym.isalpha() else synonym


def _words(match: re.Match[str]) -> str:
    """Return the replacement for a command such as `\\text{...}`. Words stay text. Numbers, single letters in
    `\\mathrm` and names of functions become parts of the formula."""
    words = match[1].strip()
    command = match[0][1:].split("{")[0].strip()
    if not words:
        return " "
    if not re.search(r"[^\W\d_]", words) or (command == "mathrm" and len(words) == 1):
        return f" {words} "
    if command in ("operatorname", "mathrm", "text") and words in names("lcm gcd sgn exp ln log sin cos"):
        return f"\\{words} "
    return rf"\text{{{match[1]}}}"


def _unwrap(text: str) -> str:
    """Remove commands that only say how their argument looks."""
    for pattern in (_COLOUR, _WRAPPED):
        for _ in range(MAX_WRAPPERS):
            match = pattern.search(text)
            if match is None:
                break
            if not match[0].endswith("{"):  # \color{blue} has no argument: it holds until the group ends
                text = text[: match.start()] + text[match.end() :]
                continue
            inside = _braced(text, match.end() - 1)
            if inside is None:
                return text
            text = f"{text[: match.start()]} {inside} {text[match.end() + len(inside) + 1 :]}"
    return text


def _bare_words(text: str) -> str:
    """Unwrap an answer that is a single `\\text{...}`, and remove text that only introduces the answer."""
    while (match := re.fullmatch(r"\\text\{([^{}]*)\}|\{(.*)\}", text)) is not None:
        inside = match[1] if match[1] is not None else match[2]
        if match[1] is None and _braced(text, 0) != inside:
            return text
        text = inside.strip(" .,;")
    lead, _, rest = text.partition("}")
    if lead.startswith("\\text{") and _LEAD_IN.match(lead[6:] + " "):
        return rest.strip()
    return text


def _outer_brackets(text: str) -> str:
    """Return the text with doubled brackets written once: ((x)) becomes (x), at any depth and in one pass."""
    stack: list[int] = []
    closing: dict[int, int] = {}
    for position, character in enumerate(text):
        if character in "([{" and text[position - 1 : position] != "\\":
            stack.append(position)
        elif character in ")]}" and text[position - 1 : position] != "\\":
            if not stack or _BRACKETS[text[stack[-1]]] != character:
                return text
            closing[stack.pop()] = position
    if stack:
        return text
    doubled = {
        position
        for start, end in closing.items()
        if text[start] == "(" and text[start + 1 : start + 2] == "(" and closing.get(start + 1) == end - 1
        for position in (start, end)
    }
    return "".join(character for position, character in enumerate(text) if position not in doubled) if doubled else text


def _braced(text: str, start: int) -> str | None:
    """Return the text between the brace at `start` and the one that closes it, or None if it is never closed."""
    depth = 0
    for position in range(start, len(text)):
        if text[position - 1 : position] == "\\":
            continue
        depth += (text[position] == "{") - (text[position] == "}")
        if depth == 0:
            return text[start + 1 : position]
    return None
