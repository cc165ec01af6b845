"""Calls the user's rollout function, and tells a bad prompt from a busy or dead engine.

A count of failures cannot do that: a busy engine turns good prompts away, and at the end of a batch only the bad ones
are left. So a repeated failure is followed at once by a control, which is a call with another prompt.

- The prompt is bad if controls return while none of its own calls does. Only then is a rollout given up.
- The engine is busy if a control fails, or a prompt returns that has failed. Calls then back off.
- The engine is dead if nothing returns for `patience_s`, and the calls that were running by then fail too.

A busy engine may have room for a short control but not for a long prompt. So a prompt that is refused with an error
known to be transient is retried while other calls wait, if need be until the engine is idle.
"""

from __future__ import annotations

import inspect
import logging
import math
import random
import re
from collections import Counter, deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import NamedTuple, SupportsFloat

import anyio

from gvm_stream.allocator.driver.clock import WaitingClock
from gvm_stream.allocator.driver.records import RolloutResult
from gvm_stream.allocator.driver.window import FIRST_PAUSE_S, LONGEST_PAUSE_S, CongestionWindow
from gvm_stream.allocator.online import OnlineAllocator
from gvm_stream.allocator.types import Failed, PromptId, WorkItem
from gvm_stream.errors import DeadEngineError

log = logging.getLogger(__name__)

RolloutFunction = Callable[[PromptId], Awaitable[RolloutResult | SupportsFloat | None]]

MIN_PROBES = 3
"""Number of probes that must fail before the engine is dead, however long they take: one may hit a bad prompt."""
CONTROLS, CONTROLS_AFTER_TIMEOUTS = 12, 4
"""Number of controls that a busy engine must return before a prompt is bad. If it refuses calls at random, each at
least halves the chance of blaming a good prompt. Timeouts take too long for as many."""
BUSY_CALLS = 256
"""Number of returned calls for which an engine counts as busy after the last sign of it."""
TRANSIENT_ERRORS = 16
"""Number of kinds of transient errors that are remembered."""


class Returned(NamedTuple):
    """The result of a call, its duration, and the policy version at its start."""

    result: RolloutResult
    seconds: float
    version: int


@dataclass
class _Suspect:
    """A prompt that has failed and not returned since."""

    error: str = ""
    """Kind of its last error."""
    seconds: float = 0.0
    """Duration of the call that ended with it."""
    controls: Counter[int] = field(default_factory=Counter)
    """Number of returned controls by group."""
    failed_alone: bool = False
    """Whether it has failed on an idle engine."""


class RolloutCaller:
    def __init__(
        self, allocator: OnlineAllocator, rollout: RolloutFunction, timeout_s: float, patience_s: float
    ) -> None:
        self._allocator, self._timeout_s, self._patience_s = allocator, timeout_s, patience_s
        self._rollout: Callable[[PromptId], object] = rollout
        self.clock = WaitingClock()
        self._window, self._probing, self._random = CongestionWindow(), anyio.Lock(), random.Random(0)
        self._returned = self._busy_until = 0
        """Number of calls that have returned, and the number from which the engine no longer counts as busy."""
        self._failing_since = math.inf
        """Time on `clock` of the first failure since a call has returned."""
        self._suspects: dict[PromptId, _Suspect] = {}
        self._transient: deque[str] = deque(maxlen=TRANSIENT_ERRORS)
        """Kinds of errors after which the same prompt has returned."""
        self._timeouts, self._warn_at = 0, 1
        """Number of rollouts that have timed out while other calls returned, and that of the next warning."""
        self._good: PromptId | None = None
        """Prompt of the last call that has returned."""
        self._logged: int | None = None
        """Group of the last rollout that was given up."""
        self.last_error: BaseException | None = None
        """Why that rollout was given up."""

    async def attempt(self, item: WorkItem) -> Returned | Failed:
        """Make one attempt at a rollout. The last one is repeated until it returns or its prompt is found bad. Raise
        `DeadEngineError` if the engine is dead."""
        attempts_left = self._allocator.settings.max_attempts - item.attempt
        while True:
            await self._window.wait_for_room()
            returned, result = self._returned, await self._call(item.prompt)
            if isinstance(result, Returned):
                return result
            attempts_left -= 1
            suspect = self._suspects[item.prompt]
            controls, timed_out = suspect.controls, isinstance(result, TimeoutError)
            if timed_out and self._returned > returned:
                self._warn_of_timeout()
            if attempts_left <= 0 and not timed_out and self._may_lack_room(suspect):
                if retried := await self._retry_ahead(item.prompt, suspect):
                    return retried
                continue
            needed = (CONTROLS_AFTER_TIMEOUTS if timed_out else CONTROLS) if self._busy else 1
            if controls[item.group] >= needed:
                if attempts_left <= 0 and self._logged != item.group:
                    self._logged, self.last_error = item.group, result
                    log.warning("giving up a rollout of %r, while other prompts work: %r", item.prompt, result)
                return Failed(reason=repr(result))
            # Controls take room from rollouts, so a busy engine gets them later, unless nothing else runs.
            due = attempts_left <= 0 or not self._window.running if self._busy else attempts_left <= 1
            if due and await self._control(item.prompt):
                controls[item.group] += 1
            if timed_out or self._out_of_patience:  # a probe takes less time than further timeouts
                async with self._probing:
                    await self._probe(item.prompt, returned)
            await anyio.sleep(FIRST_PAUSE_S if item.attempt or attempts_left <= 0 else 0)
            if attempts_left > 0:
                return Failed(reason=repr(result))  # not `Expired`, which the ledger remembers for a late report

    def _warn_of_timeout(self) -> None:
        """Warn at the 1st, 10th, 100th time-out and so on. Unlike an error, it depends on the response."""
        self._timeouts += 1
        if self._timeouts == self._warn_at:
            self._warn_at *= 10
            log.warning(
                "%d of %d rollouts have timed out (timeout_s = %g) and are sampled again, so the gradient leaves out "
                "slow responses; raise timeout_s, or end a slow response in the rollout function and score it",
                self._timeouts,
                self._timeouts + self._returned,
                self._timeout_s,
            )

    @property
    def _busy(self) -> bool:
        return self._returned < self._busy_until

    @property
    def _out_of_patience(self) -> bool:
        return self.clock.now() - self._failing_since >= self._patience_s

    def _may_lack_room(self, suspect: _Suspect) -> bool:
        refused = suspect.error in self._transient and suspect.seconds <= LONGEST_PAUSE_S
        return refused and bool(suspect.controls) and not suspect.failed_alone

    async def _retry_ahead(self, prompt: PromptId, suspect: _Suspect) -> Returned | None:
        """Retry with exponential back-off while other calls wait, until the prompt fails on an idle engine."""
        pause_s, idle = FIRST_PAUSE_S, False
        while self._may_lack_room(suspect):
            jittered_s = pause_s * self._random.uniform(0.5, 1)
            self._window.hold(jittered_s + 2 * suspect.seconds + FIRST_PAUSE_S)
            await anyio.sleep(jittered_s)
            # Younger calls may be retries that are about to be refused too. If not, the next round sees them.
            accepted_by = anyio.current_time() - 2 * suspect.seconds
            was_idle, idle = idle, not any(start < accepted_by for start in self._window.running)
            if isinstance(result := await self._call(prompt), Returned):
                return result
            latest = self._suspects[prompt]  # a new record if another rollout of the prompt has returned
            suspect.error, suspect.seconds = latest.error, latest.seconds
            suspect.failed_alone |= was_idle and idle and pause_s == LONGEST_PAUSE_S
            pause_s = min(2 * pause_s, LONGEST_PAUSE_S)
        return None

    async def _call(self, prompt: PromptId) -> Returned | BaseException:
        began, version = anyio.current_time(), self._allocator.version
        with self._window.call() as number:
            result = await self._result(prompt)
        seconds = anyio.current_time() - began
        if isinstance(result, BaseException):
            self._failing_since = min(self._failing_since, self.clock.now())
            suspect = self._suspects.setdefault(prompt, _Suspect())
            suspect.error, suspect.seconds = _kind(result), seconds
            if self._busy and not suspect.controls:  # once others have worked in its place, only they show congestion
                self._window.shrink(number, seconds)
            return result
        self._returned, self._good, self._failing_since = self._returned + 1, prompt, math.inf
        self._window.raise_ceiling()
        if cleared := self._suspects.pop(prompt, None):
            self._busy_until = self._returned + BUSY_CALLS
            if cleared.error not in self._transient:
                self._transient.append(cleared.error)
        return Returned(result, seconds, version)

    async def _result(self, prompt: PromptId) -> RolloutResult | BaseException:
        try:
            with self.clock.move_on_after(self._timeout_s) as deadline:
                pending = self._rollout(prompt)
                if inspect.isawaitable(pending):
                    result = await pending
                    return result if isinstance(result, RolloutResult) else RolloutResult(result)
        except Exception as error:
            return error
        except anyio.get_cancelled_exc_class() as error:
            if anyio.current_effective_deadline() == -math.inf:
                raise
            return error  # the engine has cancelled an asyncio future; passed on, it would end the loop silently
        if deadline.cancelled_caught:
            return TimeoutError(f"no result within timeout_s = {self._timeout_s:g}")
        raise TypeError(f"the rollout function returned {pending!r:.40}, expected an awaitable: use `async def`")

    async def _control(self, suspect: PromptId) -> bool:
        """Return whether another prompt works in the place of the call that has just failed. It is not trained on."""
        running = len(self._window.running) + 1
        result = await self._call(self._other_prompt(suspect))
        if isinstance(result, Returned):
            self._window.allow(running)
            return True
        if not self._busy:
            log.warning("the engine fails for several prompts; backing off: %r", result)
        self._busy_until = self._returned + BUSY_CALLS
        if isinstance(result, TimeoutError):
            self._window.lower_ceiling(running)
        return False

    async def _probe(self, suspect: PromptId, returned: int) -> None:
        """Call other prompts until more than `returned` calls have returned, or raise `DeadEngineError`."""
        began, pause_s, probes = anyio.current_time(), FIRST_PAUSE_S, 0
        while self._returned == returned:
            result = await self._call(prompt := self._other_prompt(suspect))
            if isinstance(result, Returned):
                return
            if (probes := probes + 1) == MIN_PROBES:
                log.warning("new rollouts fail; waiting for running ones, at least for patience_s: %r", result)
            await anyio.sleep(pause_s)
            pause_s = min(2 * pause_s, LONGEST_PAUSE_S)
            working = any(start < began for start in self._window.running)
            if probes >= MIN_PROBES and self._out_of_patience and not working:
                raise DeadEngineError(
                    f"no rollout has returned for {self.clock.now() - self._failing_since:.1f} s (patience_s = "
                    f"{self._patience_s:g}); the last, of prompt {prompt!r}, ended with {result!r}"
                ) from result

    def _other_prompt(self, suspect: PromptId) -> PromptId:
        """Return the prompt that has worked last, or else a random one, if possible one that has not failed."""
        if self._good is not None and self._good not in self._suspects:
            return self._good
        prompts = self._allocator.prompts
        usable = prompts.usable()
        drawn = [prompts.ids[usable[n]] for n in self._random.sample(range(len(usable)), min(len(usable), 64))]
        return min(drawn, key=lambda prompt: (prompt in self._suspects, prompt == suspect), default=suspect)


def _kind(error: BaseException) -> str:
    """Return the type of an error and its first words, without numbers and ids."""
    return " ".join([type(error).__name__, *re.findall(r"\b[^\W\d]+\b", str(error)[:200])[:4]])
