"""Holds responses until their whole group has ended, and watches for functions that need this."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

from cachetools import LRUCache

from gvm_stream.producers.engines.base import Completion, Request
from gvm_stream.stream.protocol.messages import WorkOrder
from gvm_stream.verify.parts.comparing import comparing_functions
from gvm_stream.verify.pool import VerifierPool
from gvm_stream.verify.verdict import VerifyItem

Ended = tuple[Request, Completion]
TRIED_RESPONSES = 3


class OpenGroups:
    def __init__(self) -> None:
        self._members: dict[tuple[int, int], list[tuple[int, int]]] = {}
        """Maps (rollout id, attempt) to the same of all members of its group."""
        self.held: dict[tuple[int, int], Ended] = {}

    def begin(self, orders: Sequence[WorkOrder]) -> None:
        groups: dict[str, list[tuple[int, int]]] = defaultdict(list)
        for order in orders:
            if order.group:
                groups[order.group].append(key := (order.rollout_id, order.attempt))
                self._members[key] = groups[order.group]

    def __contains__(self, request: Request) -> bool:
        return (request.id, request.attempt) in self._members

    def end(self, request: Request, completion: Completion) -> list[Ended]:
        """Return the whole group in launch order if this is its last response, or else nothing."""
        self.held[key := (request.id, request.attempt)] = request, completion
        members = self._members.pop(key)
        return [self.held.pop(one) for one in members] if all(one in self.held for one in members) else []


class ComparisonWatch:
    """Made-up responses do not show every function that compares, so real ones are tried, too: the 1st, 2nd, 4th, 8th,
    ... time that a prompt has enough of them."""

    def __init__(self, pool: VerifierPool) -> None:
        self._pool, self._count = pool, 0
        self._recent: LRUCache[tuple[str, int], list[VerifyItem]] = LRUCache(256)
        self.found: tuple[str, ...] = ()

    async def see(self, items: Sequence[VerifyItem]) -> None:
        for item in items if self._pool.take_lists and not self.found else ():
            if item.kind in ("", "python") and not item.truncated:
                (same := self._recent.setdefault((item.prompt, item.step), [])).append(item)
                if len(same) == TRIED_RESPONSES and len({one.response for one in same}) > 1:
                    self._count += 1
                    if self._count.bit_count() == 1:  # one response twice, for a majority
                        self.found = await comparing_functions(self._pool, [*same, item]) or self.found
