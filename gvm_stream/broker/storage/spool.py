"""The spool: storage for everything of an allocator that must survive kill -9.

An allocator is a deterministic state machine, so its newest snapshot and the journal entries after it restore it. The
payloads of scored rollouts, and the batches made of them, are kept until every checkpoint of the learner includes them.
The changes of one turn of the allocator are stored completely or not at all, and no kill undoes a commit once
`write` has returned.

This module has the interface of a spool and an implementation that keeps everything in memory. The implementation on
disk is in `sqlite_spool`.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

import msgspec

from gvm_stream.broker.storage.payload_files import Extent, PayloadBytes


class Changes(msgspec.Struct, kw_only=True):
    """State changes of one turn of the allocator. The changes are applied in the order of these fields."""

    journal: list[bytes] = []
    """Entries to append to the journal."""
    rollouts: dict[int, dict[int, PayloadBytes]] = {}
    """New payloads: maps the last batch that may take them to rollout ids to payloads."""
    forget: list[tuple[int, int]] = []
    """Payloads that are not needed and may be deleted before their batch, as (batch, rollout id)."""
    committed: list[tuple[int, bytes]] = []
    """Newly committed batches, as (step, encoded batch without payloads)."""
    oldest_checkpoint_step: int = 0
    """Batches before this step are deleted, with their payloads."""
    snapshot: bytes | None = None
    """Snapshot of the state after this turn. It replaces the older snapshot and the whole journal, including the
    entries of this turn."""

    @property
    def nbytes(self) -> int:
        """Total size of the new payloads in bytes."""
        return sum([len(payload) for batch in self.rollouts.values() for payload in batch.values()])


class SpoolWrite(msgspec.Struct, frozen=True, kw_only=True):
    """Changes of one or more turns that are written together. Their payloads are held by `PayloadFiles` until then."""

    journal: list[bytes]
    snapshot: bytes | None
    committed: list[tuple[int, bytes]]
    oldest_checkpoint_step: int
    extents: list[Extent]


class Saved(msgspec.Struct, frozen=True, kw_only=True):
    """Saved state from which an allocator resumes."""

    snapshot: bytes | None
    journal: list[bytes]
    """Entries since the snapshot, oldest first."""
    lost_batches: int = 0
    """Number of committed batches that were in the spool and are not any more."""
    batches: dict[int, bytes] = {}
    """The stored batches by their steps if the journal is an old one, whose replay must be checked; else none."""


class Spool(Protocol):
    """Interface of a spool. `write`, `rollouts`, `batch` and `load` may block, and are called one at a time, from any
    thread. The other methods do not block and are called in the event loop."""

    def load(self) -> Saved: ...

    def prepare(self, turns: Sequence[Changes]) -> SpoolWrite:
        """Combine the changes of these turns into a commit. The previous commit must have been written or have
        failed."""

    def write(self, commit: SpoolWrite) -> None:
        """Write the commit that was prepared last. If an error is raised, nothing of it is stored."""

    def at_hand(self, step: int, rollout_ids: Sequence[int]) -> dict[int, PayloadBytes] | None:
        """Return the payloads of a batch if those of all `rollout_ids` are in memory, or None. This call may remove
        them from memory."""

    def rollouts(self, step: int, rollout_ids: Sequence[int] = ()) -> dict[int, PayloadBytes]:
        """Return by rollout id the payloads stored under a batch, and those of `rollout_ids` under later ones."""

    def batch(self, step: int) -> bytes | None:
        """Return a committed batch, encoded and without payloads; None if it was deleted or never committed."""

    def size(self) -> int:
        """Return the size of the spool in bytes."""

    def close(self) -> None: ...


class Payloads:
    """Payloads in memory, by batch and rollout id."""

    def __init__(self) -> None:
        self.batches: dict[int, dict[int, PayloadBytes]] = {}
        self.nbytes = 0

    def take(self, turn: Changes) -> None:
        """Apply the changes of a turn."""
        for step, payloads in turn.rollouts.items():
            self.batches.setdefault(step, {}).update(payloads)
            self.nbytes += sum(map(len, payloads.values()))
        for step, rollout_id in turn.forget:
            self.nbytes -= len(self.batches.get(step, {}).pop(rollout_id, b""))
        for oldest_checkpoint_step in [step for step in self.batches if step < turn.oldest_checkpoint_step]:
            self.drop(oldest_checkpoint_step)

    def of(self, step: int, rollout_ids: Sequence[int]) -> dict[int, PayloadBytes]:
        """Return what `Spool.rollouts` does."""
        found = dict(self.batches.get(step, {}))
        if missing := set(rollout_ids) - found.keys():
            found |= {one: batch[one] for batch in self.batches.values() for one in batch.keys() & missing}
        return found

    def drop(self, step: int) -> None:
        """Remove the payloads of a batch."""
        self.nbytes -= sum(map(len, self.batches.pop(step, {}).values()))


class MemorySpool:
    """Keeps payloads and batches in memory while the process lives, and nothing to restart from. Its methods never
    block."""

    def __init__(self) -> None:
        self._payloads = Payloads()
        self._batches: dict[int, bytes] = {}

    def load(self) -> Saved:
        return Saved(snapshot=None, journal=[])

    def prepare(self, turns: Sequence[Changes]) -> SpoolWrite:
        for turn in turns:
            self._payloads.take(turn)
            self._batches.update(turn.committed)
            for oldest_checkpoint_step in [step for step in self._batches if step < turn.oldest_checkpoint_step]:
                del self._batches[oldest_checkpoint_step]
        return SpoolWrite(journal=[], snapshot=None, committed=[], oldest_checkpoint_step=0, extents=[])

    def write(self, commit: SpoolWrite) -> None:
        pass

    def at_hand(self, step: int, rollout_ids: Sequence[int]) -> dict[int, PayloadBytes]:
        return self.rollouts(step, rollout_ids)

    def rollouts(self, step: int, rollout_ids: Sequence[int] = ()) -> dict[int, PayloadBytes]:
        return self._payloads.of(step, rollout_ids)

    def batch(self, step: int) -> bytes | None:
        return self._batches.get(step)

    def size(self) -> int:
        """Return the total size of the payloads in bytes."""
        return self._payloads.nbytes

    def close(self) -> None:
        pass
