"""The retry policy of the judge and the verifier `http`. All calls of a process to one server share it.

A failed request is repeated up to `retries` times, with exponential back-off and jitter. A refusal for overload (429,
503) pauses all calls, for `Retry-After` if that is longer, and is repeated until the time limit if others get replies.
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
from tenacity import AsyncRetrying, RetryCallState, retry_if_result

from gvm_stream.common.credentials import hidden
from gvm_stream.verify.server_faults import Fault, fault_of_reply

T = TypeVar("T")

LONGEST_PAUSE_S = 8.0
LONGEST_RETRY_AFTER_S = 300.0
QUEUE_S = 200.0
"""Longest time that a call waits for its turn, which does not count towards its time limit."""
QUOTED = 300
"""Number of characters that are kept of a server's words."""


@dataclass(frozen=True)
class RequestFailure:
    reason: str
    fault: Fault = ""
    retry: bool = True
    retry_after_s: float = 0.0

    @classmethod
    def of_reply(cls, status: int, body: str, headers: Mapping[str, str]) -> RequestFailure:
        fault, words = fault_of_reply(status, body), " ".join(hidden(body).split())[:QUOTED]
        reason = f"status {status}: {words}" if words else f"status {status}"
        retry = fault not in ("", "account", "declined")
        return cls(reason, fault, retry, min(retry_after(headers), LONGEST_RETRY_AFTER_S))


Send = Callable[[float], Awaitable[T | RequestFailure]]


class RetryPolicy:
    def __init__(self, *, retries: int, total_s: float, first_pause_s: float, concurrency: int) -> None:
        self._retries, self._total_s, self._first_pause_s = retries, total_s, first_pause_s
        self._slots = anyio.CapacityLimiter(concurrency)
        self._paused_until = self._answered_at = -float("inf")
        self._refusal = RequestFailure("a long wait for other calls", "overloaded")
        """The last failure that has held up all calls."""

    async def call(self, request: Send[T]) -> T | RequestFailure:
        """Return the first result of `request` that is no failure, or else why there is none. It gets the seconds that
        are left."""
        with anyio.move_on_after(self._total_s + QUEUE_S):
            async with self._slots:
                return await self._retried(request, anyio.current_time())
        return _too_late(self._refusal)

    async def _retried(self, request: Send[T], began: float) -> T | RequestFailure:
        deadline = began + self._total_s

        def reason_to_stop(state: RetryCallState) -> RequestFailure | None:
            assert state.outcome
            failure: RequestFailure = state.outcome.result()
            if max(anyio.current_time() + state.upcoming_sleep, self._paused_until) >= deadline:
                return _too_late(failure)
            rate_limited = failure.fault == "overloaded" and self._answered_at > began
            if state.attempt_number > self._retries and not rate_limited:
                return replace(failure, reason=f"{failure.reason} in {state.attempt_number} attempts")
            return None

        return await AsyncRetrying(
            sleep=anyio.sleep,
            retry=retry_if_result(lambda result: isinstance(result, RequestFailure) and result.retry),
            wait=lambda state: backoff_s(self._first_pause_s, state.attempt_number),
            stop=lambda state: bool(reason_to_stop(state)),
            retry_error_callback=reason_to_stop,
        )(self._attempt, request, deadline)

    async def _attempt(self, request: Send[T], deadline: float) -> T | RequestFailure:
        while anyio.current_time() < self._paused_until < deadline:  # noqa: ASYNC110  # others may extend the pause
            await anyio.sleep_until(self._paused_until)
        if max(now := anyio.current_time(), self._paused_until) >= deadline:
            return self._refusal
        result = await request(deadline - now)
        if not isinstance(result, RequestFailure):
            self._answered_at = anyio.current_time()
        elif result.retry and (result.fault == "overloaded" or result.retry_after_s):
            pause = max(self._first_pause_s, result.retry_after_s)
            self._paused_until, self._refusal = max(self._paused_until, anyio.current_time() + pause), result
        return result


def _too_late(last: RequestFailure) -> RequestFailure:
    return replace(last, reason=f"no time for another attempt after {last.reason}")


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
