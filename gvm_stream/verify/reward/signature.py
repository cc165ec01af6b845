"""Decides from the names of a reward function's parameters what each of them gets.

Position counts only where the names do not tell the response from the gold answer.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from enum import Enum, auto
from inspect import Parameter, Signature
from typing import NamedTuple


class Given(Enum):
    """Arguments that a function can take besides the columns of the row."""

    RESPONSE = auto()
    ANSWER = auto()
    PROMPT = auto()
    COMPLETION = auto()
    """The response as TRL passes it: a text, or a list of one message. `CONVERSATION` is the same for the prompt."""
    CONVERSATION = auto()
    TOKEN_IDS = auto()
    TRAINER_STATE = auto()
    LOG_METRIC = auto()
    LOG_EXTRA = auto()
    NO_DATA_SOURCE = auto()
    NO_EXTRA_INFO = auto()


Source = Given | str
"""A text is the name of a column."""

PLAIN = {"prompt": Given.PROMPT, "response": Given.RESPONSE, "completion": Given.RESPONSE, "answer": Given.ANSWER}
TRL_LISTS = {"prompts": Given.CONVERSATION, "completions": Given.COMPLETION, "completion_ids": Given.TOKEN_IDS}
TRL_OBJECTS = {"trainer_state": Given.TRAINER_STATE, "log_metric": Given.LOG_METRIC, "log_extra": Given.LOG_EXTRA}
VERL_DEFAULTS = {"data_source": Given.NO_DATA_SOURCE, "extra_info": Given.NO_EXTRA_INFO}
VERL = ("data_source", "solution_str", "ground_truth", "extra_info")
VERL_GOLD = "reward_model.ground_truth"
AS_TRL = "\0trl"
"""Key among the columns of a row whose functions of lists get nothing unasked that TRL would not pass."""

_SUFFIX = r"(_(str|text|answer|output|solution|response|value))?"
_RESPONSE = re.compile(
    rf"solution_str|(model|llm|student)_(output|answer|response|solution)"
    rf"|(response|completion|pred|predict|predicted|prediction|output|generated|generation|hypothesis|reply){_SUFFIX}"
)
_GOLD = re.compile(rf"(ground_?truth|gt|truth|true|gold|golden|ref|reference|target|expected|label|correct){_SUFFIX}")
_VAGUE_GOLD = ("solution", "answer")
"""Beside a clearer name for the gold answer, these mean the response."""


class Binding(NamedTuple):
    args: tuple[Source, ...]
    kwargs: dict[str, Source]
    batched: bool = False
    """True if the function takes lists and returns one."""

    @property
    def sources(self) -> list[Source]:
        return [*self.args, *self.kwargs.values()]


BY_POSITION = Binding((Given.ANSWER, Given.RESPONSE), {})


def bind(signature: Signature, columns: Collection[str]) -> Binding:
    """Return how to call the function for a row with these columns. Raise LookupError, with what it lacks."""
    kinds = {p.kind for p in signature.parameters.values()}
    named = {name: p for name, p in signature.parameters.items() if p.kind not in (p.VAR_POSITIONAL, p.VAR_KEYWORD)}
    required = [name for name, p in named.items() if p.default is p.empty]
    offered, batched = _offered(named, columns)
    found = {name: offered[name] for name in named if name in offered}
    if not batched and Given.RESPONSE not in found.values():
        if pair := _pair(signature, found):
            return pair
        found |= dict.fromkeys([*filter(_RESPONSE.fullmatch, named)][:1], Given.RESPONSE)
    found |= {
        name: Given.ANSWER for name in required if name not in found and _is_gold(name.removesuffix("s" * batched))
    }
    if unknown := [name for name in required if name not in found]:
        if [*named][:2] in ([*unknown, "response"], [*unknown, "completion"]) and len(required) <= 2:
            return BY_POSITION
        raise LookupError(f"the parameter {unknown[0]!r}, which nothing provides; there is {', '.join(offered)}")
    if Parameter.VAR_KEYWORD in kinds:
        found = offered | found
    if not batched and Given.RESPONSE not in found.values():
        raise LookupError(f"no parameter for the response; there is {', '.join(offered)}")
    args = tuple(found.pop(name) for name in required if named[name].kind is Parameter.POSITIONAL_ONLY)
    return Binding(args, found, batched)


def takes_lists(names: Collection[str]) -> bool:
    """Return whether a function with these parameters takes a list of responses."""
    return _offered(names, ())[1]


def is_for_trl(signature: Signature, columns: Collection[str]) -> bool:
    """Return whether TRL can call a function for a row with these columns, and it does not ask for one response."""
    parameters = signature.parameters.values()
    named = [p for p in parameters if p.kind not in (p.VAR_POSITIONAL, p.VAR_KEYWORD)]
    required = {p.name for p in named if p.default is p.empty}
    passed = {*columns, *TRL_LISTS, *TRL_OBJECTS} - {"prompt", "completion"}
    single = required.isdisjoint(TRL_LISTS) and any(_RESPONSE.fullmatch(p.name) for p in named)
    return required <= passed and not single and any(p.kind is p.VAR_KEYWORD for p in parameters)


def _offered(names: Collection[str], columns: Collection[str]) -> tuple[dict[str, Source], bool]:
    """Return the arguments by name of the convention that these parameters follow, and whether it is batched."""
    row: dict[str, Source] = {column: column for column in columns if column != VERL_GOLD and column[:1] != "\0"}
    if "solution_str" in names or "solution_strs" in names:
        batched = "solution_strs" in names
        gold = VERL_GOLD if VERL_GOLD in columns else Given.ANSWER
        verl = {**VERL_DEFAULTS, "ground_truth": gold, **row, "solution_str": Given.RESPONSE}
        # Other columns are not passed unasked: `score` and `method` are options of verl's own functions.
        asked = {name: of for name, of in {**row, **PLAIN}.items() if name in names and name not in ("score", "method")}
        return asked | {name + "s" * batched: verl[name] for name in VERL}, batched
    single = "response" in names or "completion" in names  # beside `completions`, these are columns
    if ("completions" in names and "completions" not in row) or (not single and TRL_LISTS.keys() & names):
        row = {column: column for column in row if column not in ("prompt", "completion")}
        gold_answer = {} if AS_TRL in columns else {"answer": Given.ANSWER}
        return {**gold_answer, **row, **TRL_LISTS, **TRL_OBJECTS}, True
    return {**PLAIN, **row, **PLAIN}, False


def _pair(signature: Signature, found: dict[str, Source]) -> Binding | None:
    """Return the binding of a function that takes just a gold answer and a response, in either order."""
    try:
        names = list(signature.bind("", "").arguments)
    except TypeError:
        return None
    if len(names) < 2:  # *args
        return BY_POSITION
    first, second = names
    takes_all = any(p.kind is p.VAR_KEYWORD for p in signature.parameters.values())
    if "prompt" in signature.parameters or (takes_all and first in found and second in found):
        return None
    if _RESPONSE.fullmatch(first) and not _is_gold(second):
        return None
    return Binding((Given.RESPONSE, Given.ANSWER), {}) if _rank(second) > _rank(first) else BY_POSITION


def _rank(name: str) -> int:
    """Return how clearly a name means the gold answer and not the response."""
    if name in _VAGUE_GOLD:
        return 1 + _VAGUE_GOLD.index(name)
    return 3 if _GOLD.fullmatch(name) else -bool(_RESPONSE.fullmatch(name))


def _is_gold(name: str) -> bool:
    return _rank(name) > 0
