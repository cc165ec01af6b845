"""Replay of stored successes: supervised steps on the newest correct response of a prompt, beside fresh rollouts.

One step hardly moves a response that was unlikely, and its prompt may never be solved again. A success is drawn with
the priority (1 - its probability at sampling)^2 x (1 - the prompt's pass rate), which halves with every use.
Replay has no baseline and no importance weight, so it never gets more of a batch than the fresh positive advantages.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from statistics import fmean
from typing import Any

import msgspec
import numpy as np

from gvm_stream.learner.step.forward_backward import Part
from gvm_stream.sample import Sample, SampleGroup

log = logging.getLogger(__name__)

ADVANTAGE = 0.5
"""Advantage of a replayed response, as a share of the gap between the rewards of a success and a failure."""
MIN_PRIORITY = 1 / 256
"""Priority up to which a success is not kept, so that none is used more than eight times."""
MAX_DRAWN = 1 / 4
"""Greatest share of the stored successes that one batch takes."""
MAX_SUCCESSES, MAX_TOKENS = 1 << 14, 1 << 23
"""Limits of the store, which drops its oldest successes. A token takes up to five bytes."""
NO_ID = -1
"""Group id and rollout id of replayed samples."""


class StoredSuccess(msgspec.Struct, array_like=True):
    prompt_ids: bytes
    response_ids: bytes
    loss_mask: bytes
    context_starts: tuple[int, ...]
    priority: float

    @property
    def tokens(self) -> int:
        return len(self.prompt_ids) // 4 + len(self.loss_mask)

    def sample(self, index: int, advantage: float, loss_weight: float) -> Sample:
        return msgspec.structs.replace(
            Sample.of(np.frombuffer(self.prompt_ids, "<i4"), np.frombuffer(self.response_ids, "<i4")),
            rollout_id=NO_ID,
            group_id=NO_ID,
            index=index,
            loss_mask=np.frombuffer(self.loss_mask, np.bool_).copy(),
            context_starts=self.context_starts,
            advantage=advantage,
            loss_weight=loss_weight,
        )


class SuccessReplay:
    """Every rank has the same store and makes the same draws."""

    def __init__(self, share: float, seed: int) -> None:
        """`share` is the number of replayed responses over the rollouts of a batch; 0 for none."""
        self._share, self._seed = share, seed
        self._stored: dict[str, StoredSuccess] = {}
        """The successes by prompt id, oldest first."""
        self.last_share = 0.0
        """Share of the last batch's positive advantages that replayed responses had."""

    def added_to(self, steps: list[list[Part]], groups: Sequence[SampleGroup], batch: int) -> list[list[Part]]:
        """Return the parts of a batch's optimiser steps with replayed rows, which have the fresh rows' mean weight."""
        self.last_share = 0.0
        if not (self._stored and steps and (scale := groups[0].scale) and scale.binary and scale.gap):
            return steps
        fresh = [row for parts in steps for part in parts for row in part.rows]
        positive = sum(
            {row.key: row.loss_weight * float(np.array(row.advantage).max(initial=0)) for row in fresh}.values()
        )
        if not positive:
            return steps
        rng, weight = np.random.default_rng((self._seed, batch)), fmean(row.loss_weight for row in fresh)
        drawn = self._draw(sum(len(group.rollouts) for group in groups), rng)
        advantage = min(ADVANTAGE * scale.gap, positive / (weight * len(drawn)))
        self.last_share = 1 - positive / (positive + advantage * weight * len(drawn))
        steps = [[replace(part, rows=[*part.rows]) for part in parts] for parts in steps]
        for index, success in enumerate(drawn):
            parts = steps[index % len(steps)]
            rows = success.sample(index, advantage, weight).contexts()
            parts[rng.choice(len(parts), p=[part.share for part in parts])].rows.extend(rows)
        return steps

    def store(self, prompts: Sequence[str], groups: Sequence[SampleGroup]) -> None:
        """Keep a success of each group in the place of its prompt's earlier one."""
        if self._share and any(group.scale and not group.scale.binary for group in groups):
            log.info("successes are not replayed: with graded rewards, a success need not be the best response")
            self._share, self._stored = 0.0, {}
        for prompt, group in zip(prompts, groups, strict=True) if self._share else ():
            if found := _first_success(group):
                self._stored.pop(prompt, None)
                self._stored[prompt] = found
        self._prune()

    def state_dict(self) -> dict[str, Any]:
        return {"successes": msgspec.msgpack.encode(self._stored)} if self._share else {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if self._share and "successes" in state:
            self._stored = msgspec.msgpack.decode(state["successes"], type=dict[str, StoredSuccess])

    def _draw(self, rollouts: int, rng: np.random.Generator) -> list[StoredSuccess]:
        stored = [*self._stored.values()]
        priorities = np.array([success.priority for success in stored])
        count = math.ceil(min(self._share * rollouts, MAX_DRAWN * len(stored)))
        drawn = [stored[i] for i in rng.choice(len(stored), count, replace=False, p=priorities / priorities.sum())]
        for success in drawn:
            success.priority /= 2
        self._prune()
        return drawn

    def _prune(self) -> None:
        kept = [pair for pair in self._stored.items() if pair[1].priority > MIN_PRIORITY][-MAX_SUCCESSES:]
        totals = np.cumsum([success.tokens for _, success in reversed(kept)])
        self._stored = dict(kept[np.count_nonzero(totals > MAX_TOKENS) :])


def _first_success(group: SampleGroup) -> StoredSuccess | None:
    sample = next((s for s in group.rollouts if s.success and s.num_loss_tokens and not s.truncated), None)
    if sample is None:
        return None
    (a, b), failures = group.prior, sum(not rollout.success for rollout in group.rollouts)
    probability = math.exp(min(float(sample.logprobs[sample.loss_mask].sum()), 0))
    priority = (1 - probability) ** 2 * (b + failures) / (a + b + len(group.rollouts))
    arrays = sample.prompt_ids.tobytes(), sample.response_ids.tobytes(), sample.loss_mask.tobytes()
    return StoredSuccess(*arrays, sample.context_starts, priority)
