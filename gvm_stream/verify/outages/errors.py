"""Decides whether an error is the failure of a response. Rewards, groups, tools, agents and environments all ask here.

`int(text)` raises on a response without a number. That response is a failure: left out, it would raise the accuracy,
and training would never discourage it. But a bad row or a service that is down may raise the very same error, so the
cause is found by experiment, with examples: responses that have been scored before, with their rows.

1. The response is tried again. If it is scored now, the error was chance.
2. Its row is tried with the responses of examples. These are wrong there, and code may raise on every wrong answer, so
   the response is also tried on the examples' rows. If neither shows the response to be the cause, the row is.
3. Examples are tried as they were. If they fail, too, there is an outage, after which the experiment begins anew.

Some errors that follow a response do not prove it wrong: a reward that times out, returns None or gets a server's
error. Nothing is learnt from such a response, but an evaluation counts it as not solved.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Generic, TypeVar

import anyio
from cachetools import FIFOCache

from gvm_stream.common.error_kinds import kind_of
from gvm_stream.verify.outages.controls import KEPT
from gvm_stream.verify.outages.watch import OutageWatch
from gvm_stream.verify.verdict import Verdict, VerdictScored, VerdictUnscorable

Case = TypeVar("Case")
"""A response with its row."""
Trial = Callable[[Case, Case], Awaitable[Verdict]]
"""Scores the response of the second case on the row of the first."""

REPEATS = 2
"""Number of times that an error must come again between examples that work. A time-out or a crash, which takes long,
must come again once."""
MAX_ROUNDS = 5
QUIET_S = 0.25
"""An error waits for the first example until no other work has been under way for this many seconds."""
MAX_WAITS = 256
"""Number of errors without any example after which no more wait for one."""


def may_be_failure(verdict: Verdict, *, evaluation: bool) -> bool:
    """Return whether this is an error that counts as a failure if the response causes it."""
    if isinstance(verdict, VerdictScored) or verdict.cause in ("unreadable_gold", "sandbox"):
        return False
    return verdict.raised or (evaluation and verdict.fault in ("", "error", "declined"))


class Examples(Generic[Case]):
    """The newest cases that one kind of work has scored, each of another row."""

    def __init__(self) -> None:
        self._successes, self._failures = FIFOCache[str, Case](KEPT), FIFOCache[str, Case](KEPT)
        self.lowest: float | None = None
        """Lowest reward of a failure."""
        self.waits = 0
        """Number of errors that have waited for the first example."""

    def __bool__(self) -> bool:
        return bool(self._successes or self._failures)

    def add(self, row: str, case: Case, verdict: VerdictScored) -> None:
        (self._successes if verdict.accepted else self._failures)[row] = case
        if not verdict.accepted and (self.lowest is None or verdict.reward < self.lowest):
            self.lowest = verdict.reward

    @property
    def best(self) -> list[Case]:
        """The successes if there are any, because a malformed response may be rejected before its row is read."""
        return [*(self._successes or self._failures).values()]

    @property
    def all(self) -> list[Case]:
        return [*self._successes.values(), *self._failures.values()]

    def one_of_each(self, turn: int) -> list[Case]:
        """Return a success and a failure, since only one of them may need the service that is down. They take turns."""
        return [[*kept.values()][-1 - turn % len(kept)] for kept in (self._successes, self._failures) if kept]


class ErrorTracer(Generic[Case]):
    def __init__(self, outages: OutageWatch, *, may_repeat: bool = True) -> None:
        """Without `may_repeat` there are no experiments, and only an evaluation counts errors as failures."""
        self._outages, self._may_repeat = outages, may_repeat
        self.examples: defaultdict[str, Examples[Case]] = defaultdict(Examples)
        self.more_to_come: Callable[[], bool] = lambda: False
        """Returns whether responses are being generated, which may become examples."""
        self.waiting = 0
        """Number of tasks that wait for an example."""
        self._scoring = 0

    @contextmanager
    def scoring(self) -> Iterator[None]:
        """Mark work that may yield an example."""
        self._scoring += 1
        try:
            yield
        finally:
            self._scoring -= 1

    async def first_example(self, kind: str) -> bool:
        """Return whether there is an example. Wait for one while other work goes on, since malformed responses tend to
        be the first to end."""
        examples, busy_at = self.examples[kind], anyio.current_time()
        if examples or examples.waits >= MAX_WAITS:
            return bool(examples)
        examples.waits += 1
        self.waiting += 1
        try:
            while not examples and examples.waits < MAX_WAITS and anyio.current_time() - busy_at < QUIET_S:
                await anyio.sleep(QUIET_S / 5)
                if self._scoring or self.more_to_come():
                    busy_at = anyio.current_time()
        finally:
            self.waiting -= 1
        return bool(examples)

    async def decide(self, kind: str, case: Case, error: Verdict, trial: Trial[Case], *, evaluation: bool) -> Verdict:
        """Return a failure if the response causes the error, the verdict of a further try if that has succeeded, and
        otherwise the error. `error` is what is left after `OutageWatch.score`."""
        if not (may_be_failure(error, evaluation=evaluation) and await self.first_example(kind)):
            return error
        assert isinstance(error, VerdictUnscorable)
        examples, repeated = self.examples[kind], 0
        if not self._may_repeat:
            return _failure(error, examples) if evaluation and error.raised else error
        for turn in range(MAX_ROUNDS):
            again = await trial(case, case)
            if isinstance(again, VerdictScored):
                return again
            follows = may_be_failure(again, evaluation=evaluation) and await _follows(case, again, examples, trial)
            if not all([await _works(one, trial) for one in examples.one_of_each(turn)]):
                if not await self._outages.wait_until_up(kind):
                    return error
                repeated = 0
            elif not follows:
                return again
            elif (repeated := repeated + 1) == (1 if _takes_long(again) else REPEATS):
                return _failure(again, examples)
        return (
            _failure(error, examples) if evaluation else error
        )  # no outage, but examples do not repeat their verdicts


async def _follows(case: Case, error: VerdictUnscorable, examples: Examples[Case], trial: Trial[Case]) -> bool:
    """Return whether the row works with another response, or the response causes its error on a row that works."""
    for other in examples.best[: 1 if _takes_long(error) else None]:
        if isinstance(await trial(case, other), VerdictScored):
            return True
    for other in examples.all:  # on one of them, the response may happen to be right
        elsewhere = await trial(other, case)
        same = isinstance(elsewhere, VerdictUnscorable) and kind_of(elsewhere.reason) == kind_of(error.reason)
        if await _works(other, trial) and same:
            return True
    return False


def _takes_long(error: VerdictUnscorable) -> bool:
    return error.cause in ("timeout", "crashed")


async def _works(example: Case, trial: Trial[Case]) -> bool:
    return isinstance(await trial(example, example), VerdictScored)


def _failure(error: VerdictUnscorable, examples: Examples[Case]) -> VerdictScored:
    rule, reason = "the response causes an error", error.reason
    return VerdictScored(examples.lowest or 0.0, rule=rule, success=False, explanation=reason, error=reason)
