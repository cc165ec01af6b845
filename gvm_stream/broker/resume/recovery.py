"""Builds the state of a new run, and restores that of a stored run from its snapshot and journal."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from typing import Any, TypeVar

import msgspec

from gvm_stream.broker.migrate.journal import as_written, decode_old_entry, revision_of
from gvm_stream.broker.migrate.replay_check import confirmed_entries
from gvm_stream.broker.migrate.stored_batches import StoredBatch, StoredGroup, follow_batches
from gvm_stream.broker.resume.added_prompts import add_prompts, describe_prompts, known_prompts
from gvm_stream.broker.run_state import RunState
from gvm_stream.broker.storage.journal import REVISION, decode_entry, is_old
from gvm_stream.broker.storage.spool import Saved
from gvm_stream.config import Config
from gvm_stream.errors import StreamError
from gvm_stream.tasks.data.prompts import PromptSet, measured

log = logging.getLogger(__name__)

T = TypeVar("T")


def restore(state: RunState, saved: Saved, prompts: PromptSet) -> int:
    """Do the same as `recover` with all that a spool has. An old journal is replayed as far as the stored batches
    confirm it, and goes on from them. Prompts that the spool does not know yet are added."""
    if (known := known_prompts(prompts, saved)) is not prompts:
        revision = restore(earlier := initial_state(state.config, known), saved, known)
        add_prompts(earlier, prompts)
        state.continue_from(earlier)
        return revision
    if not is_old(saved.snapshot, saved.journal):
        return recover(state, saved.snapshot, saved.journal)
    batches = {step: _decoded(one, StoredBatch, f"batch {step}").groups for step, one in saved.batches.items()}
    fresh = initial_state(state.config, prompts)
    confirmed = confirmed_entries(fresh, _decoded_snapshot(saved.snapshot), saved.journal, batches)
    revision = recover(state, saved.snapshot, saved.journal, confirmed=confirmed, batches=batches)
    if (committed := state.allocator.committed_steps) <= max(batches, default=-1):
        raise StreamError(f"the journal leads to {committed} batches, but {max(batches) + 1} were committed")
    if confirmed < len(saved.journal):
        log.warning(
            "the stored batches do not confirm all plans of this journal of an earlier release, so the run goes on "
            "from those batches, and samples anew what it had not trained on"
        )
    return revision


def recover(
    state: RunState,
    snapshot: bytes | None,
    journal: Sequence[bytes],
    *,
    confirmed: int | None = None,
    batches: Mapping[int, Sequence[StoredGroup]] | None = None,
) -> int:
    """Load the snapshot into a new state, then apply the journal entries after it. Return the revision that they were
    written in. Raise StreamError if they do not fit this run. The entries of an old journal that come after the first
    `confirmed` follow the `batches`."""
    saved = _decoded_snapshot(snapshot)
    if (revision := revision_of(saved, journal)) > REVISION:
        raise StreamError(f"the journal has revision {revision}, expected at most {REVISION}; upgrade gvm-stream")
    old = revision < REVISION
    with as_written(state, saved) if old else nullcontext():
        if saved is not None:
            state.load_state_dict(saved)
        for number, data in enumerate(journal, 1):
            if number - 1 == confirmed:
                follow_batches(state, batches or {})
            try:
                state.apply(decode_old_entry(data) if old else decode_entry(data))
            except msgspec.MsgspecError as error:
                raise StreamError(f"entry {number} of the journal cannot be read: {error}") from error
            except ValueError as error:
                raise StreamError(f"entry {number} of the journal does not fit the state: {error}") from error
    log.info(
        "continuing after batch %d, %d entries of the journal repeated", state.allocator.committed_steps, len(journal)
    )
    return revision


def _decoded_snapshot(snapshot: bytes | None) -> dict[str, Any] | None:
    return None if snapshot is None else _decoded(snapshot, dict[str, Any], "the saved state of the allocator")


def _decoded(data: bytes, kind: type[T], name: str) -> T:
    try:
        return msgspec.msgpack.decode(data, type=kind, strict=False)
    except msgspec.MsgspecError as error:
        raise StreamError(f"{name} cannot be read: {error}") from error


def initial_state(config: Config, prompts: PromptSet) -> RunState:
    """Return the state of a run in which nothing has happened."""
    lengths = (len(prompt.tokens) // 4 for prompt in prompts.train)
    heldout = [prompt.id for prompt in measured(prompts, config.eval.prompts)]
    state = RunState(config, (prompt.id for prompt in prompts.train), heldout, lengths, prompts)
    describe_prompts(state, prompts)
    return state
