"""TRL's GRPO trainers with one more argument, `allocation`: the rollouts go to the prompts that need them.

`GRPOTrainer` samples groups of equal size: a prompt that is to have more rollouts gets several groups, each of less
weight. `AsyncGRPOTrainer` is in trl_async.py.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from itertools import count
from pathlib import Path
from typing import Any

from msgspec import msgpack, structs

from gvm_stream.allocator import FixedGroups, Rollouts, Settings
from gvm_stream.files import write_atomically
from gvm_stream.integrations.features import prompt_features
from gvm_stream.integrations.versions import check

check("trl", "1.20", "1.20")

import torch  # noqa: E402
import trl  # noqa: E402
from accelerate.utils import gather  # noqa: E402
from datasets import Dataset, IterableDataset  # noqa: E402
from transformers.trainer_utils import get_last_checkpoint  # noqa: E402

from gvm_stream.integrations.trl_async import AsyncGRPOTrainer  # noqa: E402

__all__ = ["AsyncGRPOTrainer", "GRPOTrainer"]

STATE = "gvm_stream.msgpack"
"""File with the allocator's state, in each checkpoint of `GRPOTrainer`."""


class Stream:
    """Rows without an end. `datasets` names a data set by a hash of all that its generator holds, which would take long
    for the allocator and the data, so this holds nothing that can be hashed."""

    def __init__(self, rows: Callable[[], Iterator[dict[str, Any]]]) -> None:
        self._rows = rows

    def __call__(self) -> Iterator[dict[str, Any]]:
        return self._rows()

    def __reduce__(self) -> tuple[type[str], tuple[str]]:
        return str, (f"gvm-stream-{id(self)}",)


class GRPOTrainer(trl.GRPOTrainer):
    """Every process has the same allocator, which is told the rewards of all processes."""

    def __init__(
        self,
        model: Any,
        reward_funcs: Any,
        args: trl.GRPOConfig,
        train_dataset: Dataset,
        *more: Any,
        allocation: Settings | None = None,
        label_columns: Sequence[str] = (),
        **options: Any,
    ) -> None:
        """`allocation.budget` is the mean number of rollouts of a prompt; without `allocation`, it is two groups.
        Learned estimates use the text of the prompts and the categories in `label_columns`. Raise
        ValueError for a generation batch that does not divide into prompts."""
        n = args.num_generations
        settings = allocation or Settings(budget=Rollouts(rollouts=2 * n), min_rollouts=n, max_rollouts=8 * n)
        prompts, rest = divmod(args.generation_batch_size, settings.budget.rollouts)
        if rest or not prompts:
            raise ValueError(
                f"{args.generation_batch_size} completions do not make prompts of {settings.budget.rollouts:g}"
            )
        if args.max_steps < 0:
            updates = args.num_iterations * args.steps_per_generation / args.gradient_accumulation_steps
            args.max_steps = round(args.num_train_epochs * len(train_dataset) / prompts * updates)
        args.shuffle_dataset = False  # the allocator draws the order
        args.ignore_data_skip = True  # resumed runs take new prompts, not those of the first steps
        settings = structs.replace(settings, prompts_per_step=int(prompts), max_lag=1)  # data is read a batch ahead
        self._dataset, self._planned = train_dataset, deque[list[str]]()
        ids = [str(i) for i in range(len(train_dataset))]
        self._groups = FixedGroups(settings, n, ids, seed=args.seed)
        if settings.learns or label_columns:
            labels = {name: train_dataset[name][:] for name in label_columns}
            self._groups.describe(ids, prompt_features(train_dataset["prompt"][:], labels))
        rows = IterableDataset.from_generator(Stream(self._coming))
        super().__init__(model, reward_funcs, args, rows, *more, **options)

    def _coming(self) -> Iterator[dict[str, Any]]:
        """Yield the row of each group, from the oldest step that has no rewards yet."""
        allocator = self._groups.allocator
        for step in count(allocator.settled_steps):
            while len(self._planned) <= step - allocator.settled_steps:
                self._planned.append(self._groups.step())
            for prompt in self._planned[step - allocator.settled_steps]:
                yield self._dataset[int(prompt)]

    def _calculate_rewards(self, inputs: Any, prompts: Any, completions: Any, completion_ids: Any) -> Any:
        rewards = super()._calculate_rewards(inputs, prompts, completions, completion_ids)
        if not self.model.training:
            return rewards
        total = (rewards * self.reward_weights.to(rewards.device)).nansum(dim=1)
        total[rewards.isnan().all(dim=1)] = torch.nan
        tokens = gather(torch.tensor([len(ids) for ids in completion_ids], device=rewards.device))
        shape = -1, self.num_generations
        advantages, _ = self._groups.finish(total.double().cpu().view(shape).numpy(), tokens.cpu().view(shape).numpy())
        self._planned.popleft()
        self._advantages = torch.from_numpy(advantages).to(rewards).flatten()
        return rewards

    def _generate_and_score_completions(self, inputs: Any) -> Any:
        output = super()._generate_and_score_completions(inputs)
        if self.model.training:
            first = self.accelerator.process_index * len(inputs)
            output["advantages"] = self._advantages[first : first + len(inputs)]
        return output

    def _save_checkpoint(self, model: Any, trial: Any) -> None:
        super()._save_checkpoint(model, trial)
        if self.accelerator.is_main_process:
            folder = Path(self._get_output_dir(trial), f"checkpoint-{self.state.global_step}")
            write_atomically(folder / STATE, msgpack.encode(self._groups.state_dict()))

    def train(self, resume_from_checkpoint: str | bool | None = None, **options: Any) -> Any:
        folder = get_last_checkpoint(self.args.output_dir) if resume_from_checkpoint is True else resume_from_checkpoint
        if folder and (saved := Path(folder, STATE)).exists():
            self._groups.load_state_dict(msgpack.decode(saved.read_bytes()))
            self._planned.clear()
        return super().train(resume_from_checkpoint, **options)
