"""TRL's asynchronous GRPO trainer with groups of different size, up to `num_generations`."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import fields, replace
from itertools import count
from typing import Any

from msgspec import structs

from gvm_stream.allocator import BatchAllocator, Rollouts, Settings
from gvm_stream.integrations.features import prompt_features
from gvm_stream.integrations.versions import check

check("trl", "1.20", "1.20")

import trl  # noqa: E402
from trl.trainer.async_grpo_trainer import AsyncRolloutLoop, Rollout, RolloutGroup  # noqa: E402


class Loop(AsyncRolloutLoop):
    """Gives each prompt as many of its `num_generations` places as the allocator says. The others stay empty."""

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self._allocator = BatchAllocator(self.config.allocation, seed=self.config.seed)
        self._group_ids, self._left = count(), dict[int, int]()
        self._last_row = self._sampled_epoch = -1

    def filter_prompt(self, row_index: int, row: dict[str, Any], epoch: int) -> bool:
        group, prompt, allocator = next(self._group_ids), [str(row_index)], self._allocator
        if allocator.settings.learns:
            labels = {name: [row[name]] for name in getattr(self.config, "label_columns", ())}
            allocator.describe(prompt, prompt_features([row["prompt"]], labels))
        self._last_row = max(self._last_row, row_index)
        needed = row_index == self._last_row and epoch != self._sampled_epoch  # TRL gives up after an empty epoch
        if not len(allocator.select(prompt, 1 if needed else None)):
            return False
        self._sampled_epoch, self._left[group] = epoch, int(allocator.sizes(prompt)[0])
        return True

    async def generate_one(self, prompt: Any, tools: Any, group_id: int = 0) -> Rollout:
        self._left[group_id] -= 1
        if self._left[group_id] < 0:
            return Rollout(completion=[{"role": "assistant", "content": ""}], completion_ids=[], turns=[])
        return await super().generate_one(prompt, tools, group_id)

    async def _score_group(self, group: RolloutGroup) -> Any:
        del self._left[group.group_id]
        made = [i for i, sequences in enumerate(group.completions_sequences) if sequences]
        columns = ((field.name, getattr(group, field.name)) for field in fields(group))
        taken: dict[str, Any] = {name: [of[i] for i in made] for name, of in columns if of and isinstance(of, list)}
        taken["reward_kwargs"] = {name: [of[i] for i in made] for name, of in group.reward_kwargs.items()}
        return await super()._score_group(replace(group, **taken))

    def compute_advantages(self, group: RolloutGroup) -> Any:
        ids, tokens = [str(group.row_index)] * len(group.rewards), [len(ids) for ids in group.completions_ids]
        return self._allocator.settle(ids, group.rewards, tokens, version=group.model_version).advantages


class AsyncGRPOTrainer(trl.AsyncGRPOTrainer):
    loop_cls = Loop

    def __init__(
        self,
        model: Any,
        reward_funcs: Any = None,
        args: trl.AsyncGRPOConfig | None = None,
        *more: Any,
        allocation: Settings | None = None,
        label_columns: Sequence[str] = (),
        **options: Any,
    ) -> None:
        """`allocation.budget` is the mean number of rollouts of a prompt; without `allocation`, it is half of
        `args.num_generations`, which is the greatest number. `label_columns` are as in `GRPOTrainer`."""
        args = args or trl.AsyncGRPOConfig()
        most = args.num_generations
        settings = allocation or Settings(budget=Rollouts(rollouts=max(most / 2, 2)), max_rollouts=most)
        if label_columns and not settings.learns:
            raise ValueError(
                f'label_columns = {label_columns} has no effect on plain counts: set estimates = "learned"'
            )
        args.label_columns = tuple(label_columns)
        args.allocation = structs.replace(settings, max_rollouts=most)  # travels to the process of the loop
        super().__init__(model, reward_funcs, args, *more, **options)
