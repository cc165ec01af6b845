"""Reads gold answers that are alternatives and, when the data are loaded, finds those that can judge no response."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from importlib.util import find_spec
from itertools import product
from typing import Annotated

import msgspec

from gvm_stream.config import VerifierSection
from gvm_stream.config.rules.rewards import verifier_problem
from gvm_stream.config.verifier import used_kinds
from gvm_stream.dependencies.installed import install_advice
from gvm_stream.errors import ConfigError
from gvm_stream.verify import code
from gvm_stream.verify.choice import read_choice_gold
from gvm_stream.verify.extraction.boxes import boxed_answers
from gvm_stream.verify.extraction.extract import gold_answer
from gvm_stream.verify.extraction.prose import is_prose
from gvm_stream.verify.gym import read_gym_gold
from gvm_stream.verify.json_answer import read_json_gold
from gvm_stream.verify.math.compare import readable_gold as readable_math_gold
from gvm_stream.verify.numeric import read_gsm8k_gold, read_number
from gvm_stream.verify.python_and_http import own_verifier
from gvm_stream.verify.reward_function import load_functions, needs_gold
from gvm_stream.verify.text_match import UnreadableGold, gold_text

LONGEST_MATH_GOLD = 4000
"""Largest number of characters of a gold answer for `math`, without the solution around it. Reading a formula may
take more than linear time."""

JSON_KINDS = frozenset({"json", "code", "reasoning_gym"})
"""Verifiers whose gold answers are JSON."""
NUMBER_READERS = frozenset({"numeric", "gsm8k", "math"})
"""Verifiers that compare the values of numbers."""
_PROSE_KINDS = frozenset({"exact", "numeric", "math", "gsm8k", "choice", "regex"})
_READERS: dict[str, Callable[[str], object]] = {
    "numeric": read_number,
    "gsm8k": read_gsm8k_gold,
    "choice": read_choice_gold,
    "json": read_json_gold,
    "reasoning_gym": read_gym_gold,
}
_NO_ANSWER = re.compile(
    r"""(?: n\s*[/.]\s*a\.? | none | null | nil | nan | unknown | tb[ad] | todo
      | \?+ | -{2,} | \.{2,} | \N{HORIZONTAL ELLIPSIS} | \N{EM DASH}
      | (?:there\ is\ )?no\ (?:final\ |single\ |unique\ )?answer(?:\ (?:given|provided|available))?
      | not\ (?:applicable|available|given|provided|known|found)
      | (?:a\ |the\ )?(?:proof|answer|solution)\ (?:is\ |was\ )?
            (?:required|needed|omitted|missing|not\ (?:given|provided)|left\ (?:to|for)\ the\ reader)
      | (?:a\ |the\ )?proof | (?:this\ is\ a\ )?proof\ (?:problem|question) | open[ -]?ended
      | (?:please\ )?(?:see|refer\ to|cf\.?)\ (?:the\ )?
            (?:full\ |attached\ )?(?:solution|explanation|proof|answer|above|below|text|figure|diagram|attachment)s?
            (?:\ (?:above|below|attached))?
      | (?:the\ )?(?:answers?|results?|solutions?)\ (?:may|will|can|could)\ (?:vary|differ|be\ different)
        )\.?""",
    re.VERBOSE | re.IGNORECASE,
)
_SPREADSHEET_ERROR = re.compile(
    r"""\# [¡¿]? (?: [^\W\d_]{3,}[!?] | [^\W\d_]{3,}/0! )   # as #REF!, #NAME? and #DIV/0!, in any language
      | \# (?: N/[ABD] | NV | GETTING_DATA ) | Err:[57]\d\d
      | \#{5,}                                            # a column that was too narrow""",
    re.VERBOSE,
)
_AMOUNT = r"[$€£¥]? ?\d[\d.,]* ?[$€£¥%]?"
_IN_BRACKETS = re.compile(rf"[$€£¥]? ?\( ?{_AMOUNT} ?\) ?[€£¥%]?")
_MINUS_BEHIND = re.compile(rf"{_AMOUNT} ?[-\N{{MINUS SIGN}}\N{{EN DASH}}] ?[€£¥%]?")
_GROUPED = re.compile(r"-?[1-9]\d{0,2}(?:(?:\.\d{3}){2,}|(?:['\N{RIGHT SINGLE QUOTATION MARK}]\d{3})+(?:\.\d+)?)")
_TYPESETTING = re.compile(r"\\(?:text|mathrm|mbox|textbf|boxed)(?![A-Za-z])|[${}]")


class AnyOf(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Several gold answers, any of which is right. As a text, they are this object in JSON."""

    any_of: Annotated[tuple[str, ...], msgspec.Meta(min_length=1)]


def any_of(answers: Iterable[str]) -> str:
    """Return one gold answer for several, any of which is right."""
    different = tuple(dict.fromkeys(answers))
    return different[0] if len(different) == 1 else msgspec.json.encode(AnyOf(different)).decode()


def alternatives(kinds: Iterable[str], gold: str) -> Sequence[str]:
    """Return the gold answers of which any is right. There is only one for verifiers that read JSON."""
    if gold.startswith("{") and JSON_KINDS.isdisjoint(kinds):
        with suppress(msgspec.DecodeError):
            return msgspec.json.decode(gold, type=AnyOf).any_of
    return (gold,)


def gold_problem(settings: VerifierSection, kind: str, gold: str) -> str:
    """Return why the verifier `kind` cannot use a gold answer, or an empty string if it can. If `kind` is empty, the
    configured verifiers are asked."""
    kinds = (kind,) if kind else used_kinds(settings)
    for used, answer in product(kinds, alternatives(kinds, gold)):
        if (answer.strip() or needs_gold(settings, used)) and (problem := _problem(used, answer)):
            return f"{used}: {problem}"
    return ""


def _problem(kind: str, gold: str) -> str:
    if problem := says_nothing(kind, gold):
        return problem
    if kind in NUMBER_READERS and (problem := _notation_problem(kind, gold.strip())):
        return problem
    if kind == "code":
        return code.readable_gold(gold)
    if kind == "math":
        return _math_problem(gold_answer(gold))
    try:
        if kind in _READERS:
            _READERS[kind](gold)
    except UnreadableGold as error:
        return str(error)
    return ""


def _notation_problem(kind: str, gold: str) -> str:
    """Return what is wrong with a number in a format of spreadsheets that would be read as something else."""
    is_pair = kind == "math" and "," in gold and not re.search("[$€£¥]", gold)
    if _MINUS_BEHIND.fullmatch(gold) or (_IN_BRACKETS.fullmatch(gold) and not is_pair):
        return f"{gold[:60]!r} may be a negative number as accountants write it; write it with a minus first, or bare"
    if _GROUPED.fullmatch(gold):
        return f"{gold[:60]!r} has points or apostrophes between its thousands; write it without them"
    return ""


def _math_problem(answer: str) -> str:
    """Return why no response that gives this answer in a box would earn the reward, or an empty string."""
    if is_prose(answer[-LONGEST_MATH_GOLD:]):
        return f"{answer[:60]!r} is a text in which no answer is marked; put the answer in \\boxed{{}} or after ####"
    if len(answer) > LONGEST_MATH_GOLD:
        return f"a formula of {len(answer)} characters, more than {LONGEST_MATH_GOLD}"
    if problem := readable_math_gold(answer):
        return problem
    if [box.answer for box in boxed_answers(f"\\boxed{{{answer} }}") or ()] != [answer.strip()]:
        return f"{answer[:60]!r} does not earn its own reward, because no box can hold it"
    return ""


def says_nothing(kind: str, gold: str) -> str:
    """Return what is wrong with a gold answer that is empty, the error of a spreadsheet, or only a remark, such as N/A,
    "proof required" or "see solution". Return an empty string for any other gold answer.

    Remarks are allowed in gold answers that only a program reads: JSON, tests, or the input of a user's function.
    """
    if kind != "format" and not gold.strip():
        return "the gold answer is empty"
    if kind in _PROSE_KINDS and _SPREADSHEET_ERROR.fullmatch(gold.strip()):
        return f"{gold.strip()[:60]!r} is the error of a spreadsheet; correct the cell"
    text = _TYPESETTING.sub("", gold_text(gold)).strip(" \t\n()[]\"'*_")
    if kind in _PROSE_KINDS and _NO_ANSWER.fullmatch(" ".join(text.split())):
        return f"{gold.strip()[:60]!r} says that there is no answer"
    return ""


def require_settings(settings: VerifierSection, kind: str) -> None:
    """Raise ConfigError if the verifier `kind` lacks a setting, the user's function or an optional package."""
    if problem := verifier_problem(settings, (kind,)):
        raise ConfigError(problem)
    if kind == "python":
        load_functions(settings)
    elif ":" in kind:
        own_verifier(settings)
    elif kind == "judge" and find_spec("openai") is None:
        raise ConfigError(f'the verifier "judge" needs an optional package: {install_advice("judge")}')
    elif kind == "reasoning_gym" and find_spec("reasoning_gym") is None:
        raise ConfigError(f'the verifier "reasoning_gym" needs an optional package: {install_advice("reasoning-gym")}')
