"""Describes the exceptions of the user's code, and recognises those with which a framework blames the model. The
cause of all others is found by `verify/outages/errors.py`."""

from __future__ import annotations

import re
from traceback import extract_tb, format_exception
from typing import Literal

from gvm_stream.common.credentials import hidden
from gvm_stream.common.error_kinds import kind_of, place_of
from gvm_stream.tasks.environments.messages import EpisodeEnded, encodable
from gvm_stream.tasks.environments.tools.results import UnsupportedResult
from gvm_stream.verify.server_faults import causes, fault_of_error

MAX_PROBLEM, MAX_TRACEBACK = 800, 20_000
"""Largest numbers of characters."""
LIMITS = {"MaxTurnsExceeded", "GraphRecursionError", "UsageLimitExceeded", "LengthFinishReasonError"}
MISTAKES = {"ModelBehaviorError", "OutputParserException", "UnexpectedModelBehavior"}
"""Exceptions of the OpenAI Agents SDK, LangChain, Pydantic AI and OpenAI's client."""


def failed(error: BaseException) -> EpisodeEnded:
    """Return the end of a rollout that has raised an error. That of a cancellation shows where it has waited."""
    if isinstance(error, UnsupportedResult):
        return EpisodeEnded(rollout=0, problem=str(error))
    inner = error
    while isinstance(inner, BaseExceptionGroup):
        inner = inner.exceptions[0]
    name, last = type(inner).__name__, extract_tb(inner.__traceback__ or error.__traceback__)[-1]
    fault = fault_of_error(error)  # a framework may blame the model for a service that is down
    classes = set() if fault else {one.__name__ for cause in causes(error) for one in type(cause).__mro__}
    return EpisodeEnded(
        rollout=0,
        problem=encodable(f"{name}: {describe(inner)}"[:MAX_PROBLEM] + place_of(inner)),
        traceback=encodable(hidden("".join(format_exception(error)))[-MAX_TRACEBACK:]),
        origin=encodable(f"{name} {last.filename}:{last.lineno}"),
        blame=_blame(classes),
        fault=fault,
    )


def reported(problem: str) -> EpisodeEnded:
    """Return the end of a rollout whose error an environment has caught, and names only in a text."""
    down = re.search(r"Connect(ion)?\w*Error", problem)
    blame = _blame(set() if down else {*re.findall(r"\w+", problem)})
    problem = " ".join(hidden(problem).split())
    return EpisodeEnded(rollout=0, problem=problem, origin=kind_of(problem), blame=blame, fault="error" if down else "")


def _blame(classes: set[str]) -> Literal["", "limit", "mistake"]:
    return "limit" if classes & LIMITS else "mistake" if classes & MISTAKES else ""


def describe(error: BaseException) -> str:
    """Return an error on one line, with its cause."""
    text = " ".join(hidden(str(error)).split()) or type(error).__name__
    cause = error.__cause__
    return f"{text} ({describe(cause)})" if cause is not None and hidden(str(cause)) not in text else text
