"""Waits for verdicts that can be ended by rollout id, because they last as long as an outage of the reward."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager

import trio


class Holds:
    def __init__(self) -> None:
        self._scopes: dict[trio.CancelScope, Collection[int]] = {}

    @property
    def ids(self) -> set[int]:
        return {one for ids in self._scopes.values() for one in ids}

    @contextmanager
    def hold(self, ids: Collection[int]) -> Iterator[trio.CancelScope]:
        """Run the block until it ends or one of `ids` is released."""
        with trio.CancelScope() as scope:
            self._scopes[scope] = ids
            try:
                yield scope
            finally:
                del self._scopes[scope]

    def release(self, ids: Iterable[int], grace_s: float = 0.0) -> None:
        released = set(ids)
        for scope, held in self._scopes.items() if released else ():
            if not released.isdisjoint(held):
                scope.deadline = min(scope.deadline, trio.current_time() + grace_s)
