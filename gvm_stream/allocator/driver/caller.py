"""Calls the user's rollout function, and tells a bad prompt from a dead engine.

A count of failures in a row cannot do that: at the end of a batch, only the bad prompts are left. So a rollout is given
up only if another one has returned in the meantime. If none has, the engine is probed with a prompt that has worked.
"""

from __future__ import annotations

import inspect
import logging
import math
import random
from collections.abc import Awaitable, Callable, Iterator
from typing import SupportsFloat

import anyio

from gvm_stream.allocator.driver.clock import WaitingClock
from gvm_stream.allocator.driver.records import RolloutResult
from gvm_stream.allocator.online import OnlineAllocator
from gvm_stream.allocator.types import Expired, Failed, PromptId, WorkItem
from gvm_stream.errors import DeadEngineError

log = logging.getLogger(__name__)

RolloutFunction = Callable[[PromptId], Awaitable[RolloutResult | SupportsFloat | None]]

MIN_PROBES = 3
"""Number of probes that must fail before the engine is dead, however long they take: one may hit a bad prompt."""
FIRST_PAUSE_S, LONGEST_PAUSE_S = 0.02, 2.0
"""The pause between probes doubles from the first to the second."""


class RolloutCaller:
    def __init__(
        self, allocator: OnlineAllocator, rollout: RolloutFunction, timeout_s: float, patience_s: float
    ) -> None:
        self._allocator, self._timeout_s, self._patience_s = allocator, timeout_s, patience_s
        self._rollout: Callable[[PromptId], object] = rollout
        self.clock = WaitingClock()
        self._probing = anyio.Lock()
        self._returned = self._outages = 0
        """Numbers of calls that have returned, and of outages that have ended."""
        self._good: PromptId | None = None
        """Prompt of the last call that has returned."""
        self._logged: int | None = None
        """Group of the last rollout that was given up."""
        self.last_error: BaseException | None = None
        """Why that rollout was given up."""

    async def attempt(self, item: WorkItem) -> RolloutResult | Failed | Expired:
        """Make one attempt at a rollout. It lasts through an outage, or raises `DeadEngineError`."""
        returned, outages = self._returned, self._outages
        result = await self._call(item.prompt)
        if isinstance(result, RolloutResult):
            return result
        last = item.attempt + 1 >= self._allocator.settings.max_attempts
        if last or isinstance(result, TimeoutError):  # a probe takes less time than further timeouts
            async with self._probing:
                if self._returned == returned:
                    await self._probe(item.prompt)
        if last and self._outages > outages:
            return Expired(reason=repr(result), interrupted=True)
        if last and self._logged != item.group:
            self._logged, self.last_error = item.group, result
            log.warning("giving up a rollout of %r after %d attempts: %r", item.prompt, item.attempt + 1, result)
        return Failed(reason=repr(result))  # not `Expired`, which the ledger remembers for a late report

    async def _call(self, prompt: PromptId) -> RolloutResult | BaseException:
        try:
            with self.clock.move_on_after(self._timeout_s) as deadline:
                pending = self._rollout(prompt)
                if inspect.isawaitable(pending):
                    result = await pending
                    self._returned, self._good = self._returned + 1, prompt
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

    async def _probe(self, suspect: PromptId) -> None:
        """Return once any call has returned. Probes use the slot of the failed rollout, and are not trained on."""
        returned, began, pause_s = self._returned, self.clock.now(), FIRST_PAUSE_S
        for probes, prompt in enumerate(self._probe_prompts(suspect), 1):
            result = await self._call(prompt)
            if isinstance(result, RolloutResult):
                self._outages += probes > 1
                return
            if probes == MIN_PROBES:
                log.warning("all rollouts fail; trying for patience_s = %g: %r", self._patience_s, result)
            await anyio.sleep(pause_s)
            pause_s = min(2 * pause_s, LONGEST_PAUSE_S)
            if self._returned > returned:
                self._outages += 1
                return
            if probes >= MIN_PROBES and (waited_s := self.clock.now() - began) >= self._patience_s:
                raise DeadEngineError(
                    f"no rollout has returned for {waited_s:.1f} s (patience_s = {self._patience_s:g}); the last, of "
                    f"prompt {prompt!r}, ended with {result!r}"
                ) from result

    def _probe_prompts(self, suspect: PromptId) -> Iterator[PromptId]:
        if self._good is not None:
            yield self._good
        prompts = self._allocator.prompts
        others = [prompts.ids[i] for i in prompts.usable().tolist() if prompts.ids[i] != suspect] or [suspect]
        random.Random(0).shuffle(others)  # bad prompts tend to be neighbours
        while True:
            yield from others
