"""Builds the state of a new run, and restores that of a stored run from its snapshot and journal."""

from __future__ import annotations

import dataclasses
import logging
from collections.abc import Sequence
from contextlib import nullcontext
from typing import Any

import msgspec
import numpy as np

from gvm_stream.allocator.estimates.features import Features
from gvm_stream.broker.costs.prefixes import unshared_tokens
from gvm_stream.broker.migrate.journal import as_written, decode_old_entry, revision_of
from gvm_stream.broker.run_state import RunState
from gvm_stream.broker.storage.journal import REVISION, decode_entry
from gvm_stream.config import Config
from gvm_stream.errors import StreamError
from gvm_stream.tasks.data.features import features_of
from gvm_stream.tasks.data.prompts import PromptSet, measured

log = logging.getLogger(__name__)


def recover(state: RunState, snapshot: bytes | None, journal: Sequence[bytes]) -> int:
    """Load the snapshot into a new state, then apply the journal entries after it. Return the revision that they were
    written in. Raise StreamError if they do not fit this run."""
    try:
        saved = None if snapshot is None else msgspec.msgpack.decode(snapshot, type=dict[str, Any], strict=False)
    except msgspec.MsgspecError as error:
        raise StreamError(f"the saved state of the allocator cannot be read: {error}") from error
    if (revision := revision_of(saved, journal)) > REVISION:
        raise StreamError(f"the journal has revision {revision}, expected at most {REVISION}; upgrade gvm-stream")
    old = revision < REVISION
    with as_written(state, saved) if old else nullcontext():
        if saved is not None:
            state.load_state_dict(saved)
        for number, data in enumerate(journal, 1):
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


def initial_state(config: Config, prompts: PromptSet) -> RunState:
    """Return the state of a run in which nothing has happened."""
    lengths = (len(prompt.tokens) // 4 for prompt in prompts.train)
    heldout = [prompt.id for prompt in measured(prompts, config.eval.prompts)]
    state = RunState(config, (prompt.id for prompt in prompts.train), heldout, lengths, prompts)
    unshared = unshared_tokens(prompts.train, config.allocation.prompts_per_step)
    state.allocator.set_prompt_tokens([prompt.id for prompt in prompts.train], unshared)
    if state.allocator.settings.learns:
        for ids, features in features_of(prompts, config.data):
            state.allocator.describe(ids, _each_image_once(features) if config.data.images else features)
    return state


def _each_image_once(features: Features) -> Features:
    """Count an image as one token, but in the length. Hundreds of equal ids would drown the text in the prior."""
    if features.tokens is None:
        return features
    prompts = [np.asarray(tokens) for tokens in features.tokens]
    once = [np.concatenate([np.unique(tokens[tokens < 0]), tokens[tokens >= 0]]) for tokens in prompts]
    return dataclasses.replace(features, tokens=once, length=[len(tokens) for tokens in prompts])
