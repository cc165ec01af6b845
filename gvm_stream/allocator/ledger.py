"""The ledger tracks every attempt at every rollout, from its issue to exactly one terminal state.

The number of attempts obeys a conservation law, which tests check after every fault: issued = running + all terminal
states. A result for an attempt that has already ended, or for a rollout that is long forgotten, is recognised and never
used twice.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from enum import StrEnum
from itertools import count
from typing import Any, get_args

import msgspec
from msgspec.structs import replace

from gvm_stream.allocator.types import Expired, Outcome, PromptId, Struct, WorkItem

MAX_EXPIRED = 100_000
"""Number of expired attempts that are remembered for late reports. Reports of older ones count as duplicates."""


NAMES: dict[type[Outcome], str] = {kind: kind.__struct_config__.tag for kind in get_args(Outcome)}
"""Names of the terminal states in a saved state."""
_BLANK = WorkItem(rollout_id=0, attempt=0, group=0, prompt="", index=0, step=0, min_version=0, reason="")
"""Template of work items: `replace` is faster than the constructor, which translates keywords."""


class Reception(StrEnum):
    """Status of a reported outcome."""

    ACCEPTED = "accepted"
    DUPLICATE = "duplicate"
    """This attempt has already ended."""
    UNKNOWN = "unknown"
    """This rollout id was never issued."""


_ACCEPTED = Reception.ACCEPTED  # members of an enum are slow to look up


class Receipt(Struct, frozen=True, gc=False):
    reception: Reception
    item: WorkItem | None
    """The work item if this outcome is the one that counts, otherwise None."""
    tokens: int
    """Number of generated tokens in this report that were not known before."""


def has_attempts_left(item: WorkItem, outcome: Outcome, max_attempts: int) -> bool:
    """Return whether a rollout is attempted again after `item` has failed or expired."""
    return item.attempt + 1 < max_attempts or (isinstance(outcome, Expired) and outcome.interrupted)


class Ledger:
    """Tracks all attempts at rollouts and assigns rollout ids. `stride` is 1, or -1 for a second ledger with disjoint
    (negative) ids."""

    def __init__(self, stride: int = 1) -> None:
        self._stride = stride
        self._next = stride
        self._running: dict[int, WorkItem] = {}
        self.issued = 0
        self.ended: Counter[str] = Counter()
        self.tokens = 0
        """Number of generated tokens in all reports."""
        self.duplicates = 0
        self.unknown = 0
        self._expired: dict[tuple[int, int], int] = {}
        """Number of tokens counted for each expired attempt, in case its owner still reports."""

    def issue(self, *, group: int, prompt: PromptId, index: int, step: int, min_version: int, reason: str) -> WorkItem:
        return self.issue_all(group, prompt, range(index, index + 1), step, min_version, {index: reason})[0]

    def issue_all(
        self, group: int, prompt: PromptId, indices: range, step: int, min_version: int, reasons: Mapping[int, str]
    ) -> list[WorkItem]:
        """Issue rollouts of one group. `reasons` has the reason of each index."""
        items = []
        for rollout_id, index in zip(count(self._next, self._stride), indices):
            item = self._running[rollout_id] = replace(
                _BLANK,
                rollout_id=rollout_id,
                group=group,
                prompt=prompt,
                index=index,
                step=step,
                min_version=min_version,
                reason=reasons[index],
            )
            items.append(item)
        self._next += self._stride * len(items)
        self.issued += len(items)
        return items

    def reissue(self, item: WorkItem) -> WorkItem:
        """Start a new attempt at a rollout whose last attempt has ended, and return its work item."""
        if item.rollout_id in self._running:
            running = self._running[item.rollout_id].attempt
            raise ValueError(f"rollout {item.rollout_id} is still running as attempt {running}")
        again = replace(item, attempt=item.attempt + 1, reason=f"attempt {item.attempt + 2}")
        self._running[again.rollout_id] = again
        self.issued += 1
        return again

    def finish(self, rollout_id: int, attempt: int, outcome: Outcome) -> Receipt:
        item = self._running.get(rollout_id)
        if item is not None and item.attempt == attempt:
            del self._running[rollout_id]
            self.ended[NAMES[type(outcome)]] += 1
            if type(outcome) is Expired:
                self._expired[rollout_id, attempt] = outcome.tokens
                if len(self._expired) > MAX_EXPIRED:
                    del self._expired[next(iter(self._expired))]
            self.tokens += outcome.tokens
            return Receipt(_ACCEPTED, item, outcome.tokens)
        if not 0 < rollout_id * self._stride < self._next * self._stride:
            self.unknown += 1
            return Receipt(Reception.UNKNOWN, None, 0)
        self.duplicates += 1
        # The owner of an expired attempt may have continued. Only the tokens generated since then are missing in the
        # account.
        known = self._expired.pop((rollout_id, attempt), None)
        late = 0 if known is None else max(0, outcome.tokens - known)
        self.tokens += late
        return Receipt(Reception.DUPLICATE, None, late)

    def item(self, rollout_id: int) -> WorkItem | None:
        """Return the work item of the running attempt, or None if none is running."""
        return self._running.get(rollout_id)

    def running(self) -> list[WorkItem]:
        return list(self._running.values())

    @property
    def num_running(self) -> int:
        return len(self._running)

    def conserved(self) -> bool:
        return self.issued == len(self._running) + sum(self.ended.values())

    def state_dict(self) -> dict[str, Any]:
        return {
            "next": self._next,
            "running": msgspec.to_builtins(list(self._running.values())),
            "issued": self.issued,
            "ended": dict(self.ended),
            "duplicates": self.duplicates,
            "unknown": self.unknown,
            "tokens": self.tokens,
            "expired": [[*key, tokens] for key, tokens in self._expired.items()],
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._next, self.issued = state["next"], state["issued"]
        self.duplicates, self.unknown, self.tokens = state["duplicates"], state["unknown"], state["tokens"]
        self.ended = Counter(state["ended"])
        self._running = {item.rollout_id: item for item in msgspec.convert(state["running"], list[WorkItem])}
        self._expired = {(rollout_id, attempt): tokens for rollout_id, attempt, tokens in state["expired"]}
