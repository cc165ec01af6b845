"""Chooses the responses on which the KL of an update is measured."""

from __future__ import annotations

import random
from collections.abc import Collection, Mapping, Sequence
from typing import Any

import msgspec
import numpy as np

from gvm_stream.sample import Sample, SampleGroup

PROMPT_SHARE, MIN_PROMPTS, MAX_PROMPTS = 1 / 4, 4, 16
"""Share of a batch's prompts that is measured, and bounds on their number. Prompts may cost more than responses."""
MIN_RESPONSES = 8
MAX_TOKENS = 512
"""Number of tokens of a response that are compared."""

StoredRow = tuple[bytes, bytes, bytes]
"""Prompt ids, response ids and loss mask."""


class ProbeResponses:
    """Responses to other prompts than those of the update: from the rest of its batch, or else from the batch before.
    Every rank makes the same choice."""

    def __init__(self) -> None:
        self._previous: list[StoredRow] = []

    def beside(self, trained: Collection[int], groups: Sequence[SampleGroup], seed: int) -> list[Sample]:
        """Return rows for an update that has, with the earlier ones of its batch, the groups with the ids `trained`.
        There are none if these are all groups of the first batch."""
        rows = _drawn([group for group in groups if group.id not in trained], len(groups), seed)
        rows += self._previous[: max(0, MIN_RESPONSES - len(rows))] if rows else self._previous
        return [_sample(row, index) for index, row in enumerate(rows)]

    def remember(self, groups: Sequence[SampleGroup], seed: int) -> None:
        self._previous = _drawn(groups, len(groups), seed) or self._previous

    def state_dict(self) -> dict[str, Any]:
        return {"probe_responses": msgspec.msgpack.encode(self._previous)}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if "probe_responses" in state:
            self._previous = msgspec.msgpack.decode(state["probe_responses"], type=list[StoredRow])


def _drawn(groups: Sequence[SampleGroup], batch_size: int, seed: int) -> list[StoredRow]:
    """Return a response to each of some prompts. Too few are made up by further responses to the same prompts, and
    then by other prompts."""
    prompts = min(MAX_PROMPTS, max(MIN_PROMPTS, int(PROMPT_SHARE * batch_size)))
    count, shuffled = max(prompts, MIN_RESPONSES), random.Random(seed).sample(groups, len(groups))
    usable = [
        ((place >= prompts, k), sample)
        for place, group in enumerate(shuffled)
        for k, sample in enumerate(group.rollouts[:count])
        if sample.loss_mask.any()
    ]
    rows = [next(sample.contexts()) for _, sample in sorted(usable, key=lambda pair: pair[0])[:count]]
    return [
        (row.prompt_ids.tobytes(), row.response_ids[:MAX_TOKENS].tobytes(), row.loss_mask[:MAX_TOKENS].tobytes())
        for row in rows
    ]


def _sample(row: StoredRow, index: int) -> Sample:
    sample = Sample.of(np.frombuffer(row[0], "<i4"), np.frombuffer(row[1], "<i4"))
    return msgspec.structs.replace(sample, index=index, loss_mask=np.frombuffer(row[2], np.bool_).copy())
