"""Tells an error that a response causes in the reward from one that its row causes.

A function such as `int(text)` raises on a response without a number. That response is a failure: left out, it would
raise the accuracy, and training would never discourage it. A bad gold answer makes the function raise, too, but on any
response. So the row is tried with responses that the reward has scored before. These are wrong there, and a function
may raise on every wrong answer, so the response is also tried on a row that works.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Sequence

from msgspec.structs import replace

from gvm_stream.verify.outages.controls import KEPT
from gvm_stream.verify.verdict import Verdict, VerdictScored, VerdictUnscorable, VerifyItem

Verify = Callable[[VerifyItem], Awaitable[Verdict]]


class ScoredResponses:
    """The newest responses that one kind of reward has scored. Successes are preferred, because a reward may reject a
    malformed response before it reads the row."""

    def __init__(self) -> None:
        self._successes, self._failures = deque[VerifyItem](maxlen=KEPT), deque[VerifyItem](maxlen=KEPT)
        self._lowest: float | None = None
        """Lowest reward of a failure."""

    def add(self, item: VerifyItem, verdict: VerdictScored) -> None:
        (self._successes if verdict.accepted else self._failures).appendleft(item)
        if not verdict.accepted and (self._lowest is None or verdict.reward < self._lowest):
            self._lowest = verdict.reward

    async def blame(self, item: VerifyItem, error: VerdictUnscorable, verify: Verify) -> Verdict:
        """Return a failure if the response causes the error, or else the verdict of a further call."""
        if not (others := [*(self._successes or self._failures)]):
            return error
        again = await verify(item)
        if not (isinstance(again, VerdictUnscorable) and again.raised and await _causes_error(item, others, verify)):
            return again
        rule, reason = "the response makes the reward fail", again.reason
        return VerdictScored(self._lowest or 0.0, rule=rule, success=False, explanation=reason, error=reason)


async def _causes_error(item: VerifyItem, others: Sequence[VerifyItem], verify: Verify) -> bool:
    """Return whether the row works with another response, or the response makes a row fail that works with its own."""
    for other in others:
        if isinstance(await verify(_with_response(item, other)), VerdictScored):
            return True
    elsewhere = await verify(_with_response(others[0], item))
    fails = isinstance(elsewhere, VerdictUnscorable) and elsewhere.raised
    return fails and isinstance(await verify(others[0]), VerdictScored)


def _with_response(row: VerifyItem, of: VerifyItem) -> VerifyItem:
    fields = "response", "messages", "token_ids", "tokens", "truncated"
    return replace(row, **{name: getattr(of, name) for name in fields})
