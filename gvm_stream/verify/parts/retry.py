"""The retry policy of the judge and the verifier `http`. All calls of a process to one server share it.

- A failed request is repeated up to `retries` times, with exponential back-off and jitter.
- A refusal for overload (429, 503) uses up no retry. It pauses all calls, for `Retry-After` if that is longer.
- Refusals and time-outs halve the number of requests at once; replies raise it again (AIMD).
- If halving does not help more than `retries` times in a row, all waiting calls fail (a circuit breaker).
"""

from __future__ import annotations

import random
import time
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from email.utils import parsedate_to_datetime
from typing import TypeVar

import anyio

from gvm_stream.credentials import hidden
from gvm_stream.verify.faults import Fault, fault_of_reply

T = TypeVar("T")

LONGEST_PAUSE_S = 8.0
LONGEST_RETRY_AFTER_S = 300.0
QUEUE_S = 200.0
"""Longest time that a call waits for its turns, which does not count towards its time limit."""
MAX_REFUSALS = 10
"""Number of refusals that end a call although the server answers others."""
GROWTH = 0.1
"""Increase of a lowered limit with each answered call."""
QUOTED = 300
"""Number of characters that are kept of a server's words."""


@dataclass(frozen=True)
class RequestFailure:
    reason: str
    fault: Fault = ""
    retry: bool = True
    retry_after_s: float = 0.0
    timed_out: bool = False

    @classmethod
    def of_reply(cls, status: int, body: str, headers: Mapping[str, str]) -> RequestFailure:
        fault, words = fault_of_reply(status, body), " ".join(hidden(body).split())[:QUOTED]
        reason = f"status {status}: {words}" if words else f"status {status}"
        retry = fault not in ("", "account", "declined")
        return cls(reason, fault, retry, min(retry_after(headers), LONGEST_RETRY_AFTER_S))


class RetryPolicy:
    def __init__(self, *, retries: int, total_s: float, first_pause_s: float, concurrency: int) -> None:
        self._retries, self._total_s, self._first_pause_s = retries, total_s, first_pause_s
        self._concurrency, self._limit = concurrency, float(concurrency)
        self._slots = anyio.CapacityLimiter(concurrency)
        self._paused_until = self._halved_at = -float("inf")
        self._halvings = 0
        """Number of halvings since the last reply."""
        self._last = RequestFailure("a long wait for other calls", "overloaded")
        """The last failure that has held up all calls."""

    async def call(self, request: Callable[[float], Awaitable[T | RequestFailure]]) -> T | RequestFailure:
        """Return the first result of `request` that is no failure, or else why there is none. It gets the seconds that
        are left."""
        began = anyio.current_time()
        deadline, failures, refusals = began + self._total_s, 0, 0
        own: RequestFailure | None = None
        with anyio.move_on_after(self._total_s + QUEUE_S):
            while True:
                queued_at = anyio.current_time()
                async with self._slots:
                    deadline += anyio.current_time() - queued_at
                    await self._pause(began, deadline)
                    if self._is_broken(began):
                        return self._last if own else replace(self._last, fault="overloaded")  # it was never sent
                    if max(sent_at := anyio.current_time(), self._paused_until) >= deadline:
                        break
                    result = await request(deadline - sent_at)
                    self._adapt(result, sent_at)
                if not isinstance(result, RequestFailure) or not result.retry:
                    return result
                own, refused = result, result.fault == "overloaded"
                failures, refusals = failures + (not refused), refusals + refused
                if failures > self._retries or refusals >= MAX_REFUSALS:
                    return replace(own, reason=f"{own.reason} in {failures + refusals} attempts")
                if not refused:
                    await anyio.sleep_until(
                        min(anyio.current_time() + backoff_s(self._first_pause_s, failures), deadline)
                    )
        last = own or self._last
        return replace(last, reason=f"no time for another attempt after {last.reason}")

    async def _pause(self, began: float, deadline: float) -> None:
        """Wait for the end of the shared pause, which other calls may extend, unless that is pointless."""
        while anyio.current_time() < self._paused_until < deadline:
            if self._is_broken(began):
                return
            await anyio.sleep_until(self._paused_until)

    def _is_broken(self, since: float) -> bool:
        return self._halvings > self._retries and self._halved_at >= since

    def _adapt(self, result: object, sent_at: float) -> None:
        now = anyio.current_time()
        if not isinstance(result, RequestFailure):
            self._limit, self._halvings = min(self._limit + GROWTH, self._concurrency), 0
        elif result.fault == "overloaded" or result.timed_out or (result.retry and result.retry_after_s):
            if sent_at >= self._halved_at:  # requests that were under way together count once
                self._limit = max(1.0, min(self._limit, self._slots.borrowed_tokens) / 2)
                self._halvings, self._halved_at = self._halvings + 1, now
            pause = 0.0 if result.timed_out else backoff_s(self._first_pause_s, self._halvings)
            self._paused_until = max(self._paused_until, now + pause, now + result.retry_after_s)
            self._last = result
        self._slots.total_tokens = int(self._limit)


def backoff_s(first_s: float, failures: int) -> float:
    """Return the pause after a number of failures in a row."""
    return min(first_s * 2.0 ** min(failures - 1, 30), LONGEST_PAUSE_S) * random.uniform(0.75, 1.25)


def retry_after(headers: Mapping[str, str]) -> float:
    """Return the seconds that a server asks to wait (RFC 9110, section 10.2.3), or 0."""
    value = headers.get("retry-after", "")
    with suppress(ValueError):
        return max(0.0, float(value))
    with suppress(ValueError):
        return max(0.0, parsedate_to_datetime(value).timestamp() - time.time())
    return 0.0
