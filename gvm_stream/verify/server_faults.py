"""Classification of failed requests by the state of their server."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Literal

Fault = Literal["", "error", "unavailable", "overloaded", "account", "declined"]
"""`error`: status 500 or a time-out, which the request may have caused. `unavailable`: the server cannot be reached.
`overloaded`: it asks for fewer requests. `account`: it asks for money. `declined`: it works, but has refused, filtered
or cut off this reply. Empty: nothing points to a server."""

_BY_STATUS: dict[int, Fault] = {
    402: "account",
    408: "error",
    429: "overloaded",
    502: "unavailable",
    503: "overloaded",
    529: "overloaded",
}
_NO_CREDIT = re.compile(
    r"insufficient[_ ](quota|balance|credit|funds)|credit balance is too low|billing_(hard_limit|not_active)"
    r"|budget_exceeded|out of credits",
    re.IGNORECASE,
)
_TOO_LARGE = re.compile(r"request[_ ]too[_ ]large", re.IGNORECASE)
"""OpenAI's words, with status 429, for a request above the account's tokens per minute. No pause helps."""


def fault_of_reply(status: int, body: str) -> Fault:
    if status < 500 and _NO_CREDIT.search(body):
        return "account"
    if status < 500 and _TOO_LARGE.search(body):
        return "declined"
    return _BY_STATUS.get(status, "error" if status >= 500 else "")


def fault_of_error(error: BaseException | None) -> Fault:
    """Return the fault behind an exception of a user's HTTP client, such as requests, httpx, aiohttp or openai."""
    for one in causes(error):
        status = getattr(getattr(one, "response", one), "status_code", None) or getattr(one, "status", None)
        if isinstance(status, int):
            return fault_of_reply(status, str(one))
        if isinstance(one, ConnectionError):
            return "error"
    return ""


def causes(error: BaseException | None) -> Iterator[BaseException]:
    """Yield an exception, its members, and those from which they were raised."""
    waiting, seen = [error], set()
    for one in waiting:
        if one is not None and id(one) not in seen:
            seen.add(id(one))
            yield one
            waiting += one.exceptions if isinstance(one, BaseExceptionGroup) else ()
            waiting.append(one.__cause__ or one.__context__)
