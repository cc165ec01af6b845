"""Adds prompts to the state of a run. A journal replays only with the prompts that it was written with, so further
ones are added after the replay, and a snapshot follows."""

from __future__ import annotations

import dataclasses
from contextlib import suppress

import msgspec
import numpy as np
from msgspec.structs import replace

from gvm_stream.allocator.estimates.features import Features
from gvm_stream.broker.costs.prefixes import unshared_tokens
from gvm_stream.broker.run_state import RunState
from gvm_stream.broker.storage.spool import Saved
from gvm_stream.tasks.data.features import features_of
from gvm_stream.tasks.data.mixing import frequency_runs
from gvm_stream.tasks.data.prompts import PromptSet


class _Roster(msgspec.Struct):
    ids: list[str]


class _Allocator(msgspec.Struct):
    roster: _Roster


class _Snapshot(msgspec.Struct):
    allocator: _Allocator


def known_prompts(prompts: PromptSet, saved: Saved) -> PromptSet:
    """Return `prompts` without those that were added after the spool was written."""
    if not prompts.earlier_sizes:
        return prompts
    size = prompts.earlier_sizes[0] if saved.snapshot is None and saved.journal else len(prompts.train)
    with suppress(msgspec.MsgspecError):  # the replay says what is wrong
        if saved.snapshot is not None:
            size = len(msgspec.msgpack.decode(saved.snapshot, type=_Snapshot).allocator.roster.ids)
    return (
        replace(prompts, train=prompts.train[:size])
        if size < len(prompts.train) and size in prompts.earlier_sizes
        else prompts
    )


def add_prompts(state: RunState, prompts: PromptSet) -> None:
    """Add those of `prompts` that the state lacks. They take part in the epoch that has begun."""
    allocator, cost = state.allocator, state.config.allocation.prompt_token_cost
    first = len(allocator.prompts.ids)
    if added := prompts.train[first:]:
        allocator.add([prompt.id for prompt in added], [cost * (len(prompt.tokens) // 4) for prompt in added])
        allocator.prompts.join_epoch(first)
        state.stops.grow(len(added))
        describe_prompts(state, replace(prompts, train=added))


def keep_shares(state: RunState, prompts: PromptSet) -> None:
    """Give each training set its share again, after its size or the shares have changed."""
    pool = state.allocator.prompts
    pool.set_frequencies(frequency_runs(state.config.data, pool.ids, prompts.unnamed_set))


def describe_prompts(state: RunState, prompts: PromptSet) -> None:
    """Tell the allocator the lengths and features of these training prompts."""
    config = state.config
    unshared = unshared_tokens(prompts.train, config.allocation.prompts_per_step)
    state.allocator.set_prompt_tokens([prompt.id for prompt in prompts.train], unshared)
    if state.allocator.settings.learns:
        for ids, features in features_of(prompts, config.data):
            state.allocator.describe(ids, _each_image_once(features) if config.data.images else features)


def _each_image_once(features: Features) -> Features:
    """Count an image as one token, but in the length. Hundreds of equal ids would drown the text in the prior."""
    if features.tokens is None:
        return features
    prompts = [np.asarray(tokens) for tokens in features.tokens]
    once = [np.concatenate([np.unique(tokens[tokens < 0]), tokens[tokens >= 0]]) for tokens in prompts]
    return dataclasses.replace(features, tokens=once, length=[len(tokens) for tokens in prompts])
