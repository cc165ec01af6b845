"""Messages between the pool and its processes, besides items and verdicts.

A part is `http`, `judge`, `reward_model`, or `python:` and the name of a function.
"""

from __future__ import annotations

import msgspec

from gvm_stream.config.verifier import VerifierSection
from gvm_stream.verify.verdict import Verdict, VerifyItem

FIRST_CALL_S = 60.0
"""Time limit of the first call of functions in a process, which may load a model, unless the user has set a limit."""


class Service(msgspec.Struct, frozen=True):
    """Tells a new process to answer calls for `parts` at a socket. A worker gets None in its place."""

    address: str
    parts: tuple[str, ...]


class Greeting(msgspec.Struct, frozen=True):
    """First message of a process, once it has loaded what it needs."""

    pid: int
    asynchronous: tuple[str, ...] = ()
    """The parts that are `async` functions."""
    take_lists: tuple[str, ...] = ()
    problem: str = ""


class PartCall(msgspec.Struct, frozen=True):
    """Asks one part of the reward about one response, or about those of a group together."""

    part: str
    items: list[VerifyItem]

    @property
    def control(self) -> bool:
        return self.items[0].control


class PartResult(msgspec.Struct, tag="part"):
    verdicts: list[Verdict | None]
    """One for each item; None where a function does not apply."""
    calls: int = 0
    """Number of requests to a judge that it has not refused."""
    tokens: int = 0


def time_limit(settings: VerifierSection, job: VerifyItem | PartCall, *, first: bool = False) -> float:
    """Return the seconds that a job may take. `first` is true in a process that has not finished any."""
    if isinstance(job, PartCall) and job.part == "judge":
        return settings.judge.total_s + settings.timeout_s
    limit = settings.timeout_s * (len(job.items) if isinstance(job, PartCall) else 1)
    may_load = first and settings.runs_user_code and settings.timeout_s == VerifierSection().timeout_s
    return max(limit, FIRST_CALL_S) if may_load else limit
