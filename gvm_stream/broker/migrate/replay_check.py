"""Finds how much of an old journal's replay the stored batches confirm.

The replay asks the old rule again. Where rounding breaks a tie, another kind of processor chooses other prompts, and
the journal's results, which name no prompt, would be credited to those.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any, cast

import msgspec

from gvm_stream.allocator.types import ClosedGroup
from gvm_stream.broker.migrate.journal import OldRunState, as_written, decode_old_entry
from gvm_stream.broker.migrate.stored_batches import StoredGroup
from gvm_stream.broker.run_state import RunState
from gvm_stream.broker.storage.journal import Trained
from gvm_stream.errors import StreamError

ROUNDING = 1e-6
"""Relative difference up to which two priors come from the same earlier results."""


def confirmed_entries(
    fresh: RunState,
    snapshot: dict[str, Any] | None,
    journal: Sequence[bytes],
    batches: Mapping[int, Sequence[StoredGroup]],
) -> int:
    """Replay the journal in a new state, and return the number of its first entries that can be relied on.

    A stored batch confirms its own plan, and by its priors the results before it. Priors that agree to the last bit
    also show that this processor rounds like the one that wrote them, which confirms the plans after the last batch.
    """
    confirmed, rounds_alike, differs = -1, True, False
    planned_in: dict[int, int] = {}
    with as_written(fresh, snapshot):
        state = cast("OldRunState", fresh)
        if snapshot is not None:
            state.load_state_dict(snapshot)
        try:
            for number, entry in enumerate(map(decode_old_entry, journal)):
                if isinstance(entry, Trained) and (step := entry.done.step) in batches:
                    stored, replayed = batches[step], state.allocator.batch(step) or ()
                    if differs := not _agree(stored, replayed):
                        break
                    if stored and step in planned_in:
                        confirmed = step
                        rounds_alike &= [group.prior for group in stored] == [group.prior for group in replayed]
                state.apply(entry)
                while state.planned_steps:
                    planned_in.setdefault(state.planned_steps.pop(), number)
        except (ValueError, KeyError, StreamError, msgspec.MsgspecError):
            differs = True
        rounding_decides = state.rounding_decides
    if confirmed < 0:
        lacks_batches = not batches and fresh.oldest_checkpoint_step < fresh.allocator.committed_steps
        return 0 if differs or (planned_in and rounding_decides and not lacks_batches) else len(journal)
    if differs:
        return planned_in.get(confirmed + 1, planned_in[confirmed])
    return planned_in.get(confirmed + 1, len(journal)) if rounding_decides and not rounds_alike else len(journal)


def _agree(stored: Sequence[StoredGroup], replayed: Sequence[ClosedGroup]) -> bool:
    return len(stored) == len(replayed) and all(
        written.prompt == group.prompt
        and [rollout.work for rollout in written.rollouts] == [member.rollout_id for member in group.members]
        and all(math.isclose(a, b, rel_tol=ROUNDING) for a, b in zip(written.prior, group.prior, strict=True))
        for written, group in zip(stored, replayed, strict=True)
    )
