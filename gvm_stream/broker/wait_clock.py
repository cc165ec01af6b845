"""Measures for how long a run and its processes have waited."""

from __future__ import annotations

from typing import NamedTuple

from gvm_stream.stream.metrics.labels import Reason
from gvm_stream.stream.protocol.messages import Wait


class Waiting(NamedTuple):
    """The run or a process waits for something. `who` and `why` stay the same as long as the wait lasts."""

    who: str
    what: str
    """Description of what it waits for, with the current numbers."""
    why: str
    reason: Reason | None = None
    """Label of the wait in the metrics; None for a process that waits."""


class WaitClock:
    """Remembers when each wait was first seen. Callers pass the time as `now`."""

    def __init__(self) -> None:
        self._since: dict[tuple[str, str], float] = {}

    def since(self, waits: list[Waiting], now: float) -> tuple[Wait, ...]:
        """Return the current waits with their durations, and forget all others."""
        self._since = {(w.who, w.why): self._since.get((w.who, w.why), now) for w in waits}
        return tuple(
            Wait(
                who=wait.who,
                what=wait.what,
                seconds=round(now - self._since[wait.who, wait.why], 1),
                reward_outage=wait.reason == "reward",
            )
            for wait in waits
        )
