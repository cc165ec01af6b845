"""Builds what the dispatcher sends: work orders for the producers, and groups of rollouts for the learner."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby
from operator import attrgetter

import numpy as np
from msgspec import UNSET
from msgspec.structs import replace

from gvm_stream.allocator.types import (
    ClosedGroup,
    Disposition,
    WorkItem,
)
from gvm_stream.broker.evaluation.heldout_rounds import GREEDY
from gvm_stream.broker.run_state import RunState
from gvm_stream.broker.stopping.run_length import epochs_before, scored_at
from gvm_stream.common.reward_signal import RewardScale
from gvm_stream.sample import Int32, is_evaluation
from gvm_stream.stream.protocol import messages as m
from gvm_stream.tasks.data.prompts import Prompt, PromptSet


class OutgoingMessages:
    def __init__(self, prompts: PromptSet, state: RunState) -> None:
        self._state = state
        self._prompts = {prompt.id: prompt for prompt in (*prompts.train, *prompts.heldout)}

    def orders(self, items: Sequence[WorkItem]) -> tuple[m.WorkOrder, ...]:
        """Return the orders of work items. What those of a group have in common is computed once."""
        found = []
        for _, (first, *others) in groupby(items, attrgetter("group", "step", "prompt")):
            found.append(order := self.order(first))
            found += [replace(order, rollout_id=item.rollout_id, attempt=item.attempt) for item in others]
        return tuple(found)

    def order(self, item: WorkItem) -> m.WorkOrder:
        prompt = self._prompts[item.prompt]
        training = not is_evaluation(item.rollout_id)
        prepared = self._state.methods.prompts and training
        step, epoch = (item.step, epochs_before(self._state, item.step)) if training else scored_at(self._state)
        return m.WorkOrder(
            rollout_id=item.rollout_id,
            attempt=item.attempt,
            prompt=item.prompt,
            prompt_tokens=self._prepared(prompt, item.step, item.group) if prepared else prompt.tokens,
            answer=prompt.answer,
            verifier=prompt.verifier,
            question=prompt.text if prompt.columns else "",
            columns=prompt.columns,
            step=step,
            steps=max(self._state.expected_steps, step + 1) if training else step,
            rounds=training and self._state.allocator.planner.capabilities.design != "planned",
            group=self._state.group_of(item.rollout_id) if self._state.comparing else "",
            epoch=epoch,
            greedy=item.group == GREEDY,
        )

    def train_group(self, group: ClosedGroup, step: int, scale: RewardScale | None = None) -> m.TrainGroup:
        lags = {v: self._state.lag(v, step) for v in {member.oldest_version for member in group.members}}
        prompt = self._prompts[group.prompt]
        prepared = self._prepared(prompt, group.step, group.group)
        solution = prompt.solution if self._state.methods.needs_solution else b""
        return m.TrainGroup(
            group=group.group,
            prompt=group.prompt,
            prompt_tokens=prepared,
            weight=group.weight,
            prior=group.prior,
            shadow=group.shadow,
            scale=scale,
            rollouts=tuple(
                m.TrainRollout(
                    rollout_id=member.rollout_id,
                    reward=member.reward,
                    success=member.success,
                    tokens=b"",
                    logprobs=b"",
                    spans=(),
                    truncated=False,
                    lag=lags[member.oldest_version],
                    coefficient=member.coefficient,
                    weight=member.weight or UNSET,
                    left_out=member.disposition is Disposition.LEFT_OUT or UNSET,
                )
                for member in group.members
            ),
            solution=solution.removeprefix(prepared.removeprefix(prompt.tokens)),
        )

    def choices(self, items: Sequence[WorkItem]) -> tuple[tuple[int, int, int], ...]:
        """Return `Asked.choices` of these new items."""
        if not (method := self._state.methods.prompts):
            return ()
        return tuple(
            (item.step, item.group, method.choose(item, *_ids(self._prompts[item.prompt]), self._state.allocator))
            for item in items
            if not is_evaluation(item.rollout_id) and not item.index and not item.attempt
        )

    def _prepared(self, prompt: Prompt, step: int, group: int) -> bytes:
        method = self._state.methods.prompts
        return method.prepare_prompt(step, group, *_ids(prompt)).astype("<i4").tobytes() if method else prompt.tokens


def _ids(prompt: Prompt) -> tuple[Int32, Int32]:
    return np.frombuffer(prompt.tokens, "<i4"), np.frombuffer(prompt.solution, "<i4")
