"""Starts rollouts within a worked solution, so that hard prompts have successes to learn from.

In the first `data.solution_starts` batches, the length of the prefix is drawn for every group (`drawn_length`).

With `data.solution_after_failure`, prompts that have failed and never succeeded get a prefix at any time. Their first
group gets the longest. After a group with a success, the next one gets half as many tokens, in the end none; after a
group without, it gets twice as many, and 1 after none. So the length settles where the prompt is neither easy nor
hopeless (the staircase method of psychophysics), and the prompt is tried without help as soon as a single token helps
enough. This rule is our choice.
"""

from __future__ import annotations

from collections.abc import Mapping
from random import Random
from typing import Any

import numpy as np

from gvm_stream.allocator import ClosedGroup, OnlineAllocator, Scored, WorkItem
from gvm_stream.config import Config
from gvm_stream.estimators.base import Advantage
from gvm_stream.estimators.losses import Loss
from gvm_stream.methods.base import PromptMethod
from gvm_stream.sample import Int32

MAX_SHARE = 0.5
"""Largest part of a solution that is given away. The response still has to contain the answer."""


class SolutionPrefixMethod(PromptMethod):
    def __init__(self, config: Config, advantage: Advantage, loss: Loss) -> None:
        super().__init__(config, advantage, loss)
        self._groups: dict[int, dict[int, tuple[int, bool | None]]] = {}
        """Batch -> group -> length of its prefix, and whether a rollout has succeeded; None if none has a verdict."""
        self._next: dict[str, int] = {}
        """Length of the prefix for the next group of a prompt that was helped before."""

    @property
    def enabled(self) -> bool:
        return bool(self.config.data.solution_starts or self.config.data.solution_after_failure)

    def choose(self, item: WorkItem, prompt_ids: Int32, solution_ids: Int32, allocator: OnlineAllocator) -> int:
        data = self.config.data
        if item.step >= data.solution_starts and data.solution_after_failure:
            successes, failures = allocator.evidence(item.prompt)
            if failures and not successes:
                longest = max(0, min(int(MAX_SHARE * solution_ids.size), data.max_prompt_tokens - prompt_ids.size))
                return min(self._next.get(item.prompt, longest), longest)
        return self.drawn_length(item.step, item.group, prompt_ids, solution_ids)

    def drawn_length(self, step: int, group_id: int, prompt_ids: Int32, solution_ids: Int32) -> int:
        """Return a length that is drawn uniformly from 0 to `MAX_SHARE` of the solution, a bound that falls linearly to
        0. The group decides the draw, so that all its rollouts start alike. Source: the reverse curriculum of R3, arXiv
        2402.05808, whose starts move from the end of the solution to its beginning."""
        data = self.config.data
        if step >= data.solution_starts:
            return 0
        length = Random(group_id).randint(0, int(MAX_SHARE * (1 - step / data.solution_starts) * solution_ids.size))
        return max(0, min(length, data.max_prompt_tokens - prompt_ids.size))

    def group_began(self, step: int, group_id: int, choice: int, allocator: OnlineAllocator) -> None:
        oldest = allocator.oldest_step
        for committed in [number for number in self._groups if number < oldest]:
            del self._groups[committed]
        self._groups.setdefault(step, {})[group_id] = (choice, None)
        if choice:
            allocator.assist(group_id)

    def prepare_prompt(self, step: int, group_id: int, prompt_ids: Int32, solution_ids: Int32) -> Int32:
        known = self._groups.get(step, {}).get(group_id)  # older journals do not have the length
        length = known[0] if known else self.drawn_length(step, group_id, prompt_ids, solution_ids)
        return np.concatenate([prompt_ids, solution_ids[:length]])

    def rollout_scored(self, item: WorkItem, outcome: Scored) -> None:
        groups = self._groups.get(item.step, {})
        if item.group in groups:
            length, succeeded = groups[item.group]
            groups[item.group] = (length, outcome.accepted or bool(succeeded))

    def group_closed(self, group: ClosedGroup) -> None:
        length, succeeded = self._groups.get(group.step, {}).get(group.group, (0, None))
        if succeeded and not length:
            self._next.pop(group.prompt, None)
        elif succeeded:
            self._next[group.prompt] = length // 2
        elif succeeded is not None and (length or group.prompt in self._next):
            self._next[group.prompt] = max(1, 2 * length)

    def state_dict(self) -> dict[str, Any]:
        groups = [[step, group, *found] for step, of_step in self._groups.items() for group, found in of_step.items()]
        return {"starts": {"visits": groups, "next": dict(self._next)}}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        saved = state.get("starts", {})
        self._groups, self._next = {}, dict(saved.get("next", {}))
        for step, group, length, succeeded in saved.get("visits", ()):
            self._groups.setdefault(step, {})[group] = (length, succeeded)
