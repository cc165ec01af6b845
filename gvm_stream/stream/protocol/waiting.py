"""A peer's wait for an allocator that does not answer: how long it lasts, and what the log says about it."""

from __future__ import annotations

import logging

import trio

from gvm_stream.common.processes.deadline import Deadline, until
from gvm_stream.config import StreamSection
from gvm_stream.stream.protocol.membership import Membership

log = logging.getLogger(__name__)

LAST_TRY_HEARTBEATS = 3
"""Time that the allocator has to answer a process that was restarted after its deadline."""


class AllocatorWait:
    """It begins when it is created, unless an earlier start of the process has begun it."""

    def __init__(self, stream: StreamSection, membership: Membership | None, seconds: float) -> None:
        self._stream, self._membership = stream, membership
        self._deadline = membership.deadline if membership else Deadline()
        last_try = min(seconds, LAST_TRY_HEARTBEATS * stream.heartbeat_s)
        self._ends_at = trio.current_time() + max(self._deadline.begin(seconds), last_try)

    @property
    def seconds_left(self) -> float:
        return max(0.0, self._ends_at - trio.current_time())

    def announce(self) -> None:
        seconds = self.seconds_left
        if self._membership and (ending := self._membership.standing_ending()):
            log.info("%s", self._membership.in_words(ending))
            if self._membership.is_final(ending):
                seconds = min(seconds, self._stream.silence_s)
        log.info("waiting for the allocator at %s %s", self._stream.address, until(seconds))

    def expired(self) -> bool:
        """Return whether the time is up. Raise what `Membership.check_not_over` raises."""
        if self._membership:
            self._membership.check_not_over()
        return not self.seconds_left

    def answered(self) -> None:
        self._deadline.clear()
