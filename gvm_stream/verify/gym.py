"""The verifier `reasoning_gym`, which lets the task of an item of reasoning-gym judge the answer."""

from __future__ import annotations

import copy
import functools
import inspect
import json
import math
import re
from collections.abc import Callable, Mapping

import msgspec

from gvm_stream.config import VerifierSection
from gvm_stream.verify.text_match import NO_MARKER, UnreadableGold, answer_text, unreadable
from gvm_stream.verify.verdict import Verdict, VerdictScored, VerifyItem

Entry = dict[str, object]

NONSENSE = "\N{REPLACEMENT CHARACTER} no answer \N{REPLACEMENT CHARACTER}"
_EVALUATES = re.compile(r"\b(?:eval|exec|parse_expr|sympify)\(")
_WORD = re.compile(r"[^\W\d]\w*")
_MATHEMATICAL = {name for name in dir(math) if not name.startswith("_")} | {
    "ln",
    "sec",
    "csc",
    "cot",
    "Abs",
    "Rational",
}


class GymGold(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    task: str
    entry: Entry
    """The item as its task made it."""
    options: dict[str, object] = {}
    """Configuration of the task that made the item."""


def reasoning_gym(settings: VerifierSection, item: VerifyItem) -> Verdict:
    """Return reward 1 only if the task gives the answer its full score of 1.

    Tasks raise all kinds of errors for answers that they cannot read. Such an answer is wrong if the entry is valid.
    """
    try:
        score, entry = read_gym_gold(item.answer)
    except UnreadableGold as error:
        return unreadable(error)
    expected = str(entry["answer"])
    answer = answer_text(item.response, settings.answer_marker)
    if answer is None:
        return NO_MARKER
    if not answer:
        return VerdictScored(0.0, expected=expected, rule="empty answer")
    if answer != expected and _runs_answers(score) and _may_be_code(answer):
        return VerdictScored(0.0, answer, expected, "the task would run this answer as Python, and it is no formula")
    points = _points(score, answer, entry)
    if isinstance(points, str):
        return VerdictScored(0.0, answer, expected, f"the task cannot read the answer: {points}")
    if points == 1 and answer != expected and _points(score, NONSENSE, entry) == 1:
        return VerdictScored(0.0, answer, expected, "the task accepts any text, and this is not its own answer")
    return VerdictScored(float(points == 1), answer, expected, f"score {points:g} by the task")


@functools.lru_cache(maxsize=256)
def read_gym_gold(gold: str) -> tuple[Callable[[str, Entry], float], Entry]:
    """Return the scoring function and the entry of a gold answer. Raise UnreadableGold if the entry is not valid: if it
    has an answer of its own, this answer must get the score 1."""
    try:
        read = msgspec.json.decode(gold, type=GymGold)
    except (msgspec.DecodeError, RecursionError) as error:
        raise UnreadableGold(f'not JSON with "task" and "entry": {error}') from error
    if missing := {"question", "answer", "metadata"} - read.entry.keys():
        raise UnreadableGold(f"the entry has no {' and no '.join(sorted(missing))}")
    score = _scoring(read.task, json.dumps(read.options, sort_keys=True))
    own = read.entry["answer"]
    if own is None:  # there are many right answers, so only check that the task can judge some text
        points = _points(score, NONSENSE, read.entry)
        if isinstance(points, str):
            raise UnreadableGold(f"the task {read.task} cannot judge the entry: {points}")
        return score, read.entry
    for entry in (read.entry, {key: _tuples(member) for key, member in read.entry.items()}):
        points = _points(score, str(own), entry)
        if points == 1:
            return score, entry
    raise UnreadableGold(f"the task {read.task} gives the entry's own answer the score {points}, not 1")


@functools.lru_cache(maxsize=64)
def _scoring(task: str, options: str) -> Callable[[str, Entry], float]:
    """Return the function `score_answer` of a task. The package is optional, so it is imported here."""
    import reasoning_gym as package
    from reasoning_gym.factory import DATASETS

    if task not in DATASETS:
        raise UnreadableGold(f"{task!r} is not a task of reasoning-gym")
    try:
        score: Callable[[str, Entry], float] = package.create_dataset(task, **json.loads(options)).score_answer
    except (TypeError, ValueError, AssertionError) as error:
        raise UnreadableGold(f"the task {task} does not take the options {options}: {error}") from error
    return score


@functools.lru_cache(maxsize=64)
def _runs_answers(score: Callable[[str, Entry], float]) -> bool:
    """Return whether a task hands answers to Python's `eval`, as `countdown` does through SymPy."""
    return bool(_EVALUATES.search(inspect.getsource(score)))


def _may_be_code(answer: str) -> bool:
    """Return whether `eval` could do more with an answer than compute.

    It cannot if the only names are letters and mathematical functions. These must get no text, which SymPy would
    evaluate in turn. Where nothing is called, texts and words in capitals are harmless.
    """
    words = {word for word in _WORD.findall(answer) if not re.fullmatch(r".\d*", word)} - _MATHEMATICAL
    if "(" in answer:
        return bool(words) or "'" in answer or '"' in answer
    return not all(map(str.isupper, words))


def _points(score: Callable[[str, Entry], float], answer: str, entry: Entry) -> float | str:
    """Return the score of an answer, or the error of the task in words."""
    try:
        return float(score(answer, copy.deepcopy(entry)))  # a task may change its entry
    except Exception as error:  # the tasks have many authors and raise any error; the caller decides what it means
        return f"{type(error).__name__}: {str(error)[:100]}"


def _tuples(value: object) -> object:
    """Return the value with tuples in place of lists. Some tasks compare with tuples, which JSON cannot represent."""
    if isinstance(value, Mapping):
        return {key: _tuples(member) for key, member in value.items()}
    return tuple(_tuples(member) for member in value) if isinstance(value, list) else value
