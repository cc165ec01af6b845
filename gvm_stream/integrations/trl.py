"""TRL's GRPO trainers with one more argument, `allocation`: the rollouts go to the prompts that need them.

`GRPOTrainer` samples groups of equal size: a prompt that is to have more rollouts gets several groups, each of less
weight. `AsyncGRPOTrainer` is in trl_async.py.
"""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
from msgspec import structs

from gvm_stream.allocator import FixedGroups, Rollouts, Settings
from gvm_stream.allocator.arrays import Floats, Ints
from gvm_stream.dependencies.private_names import require_overridden
from gvm_stream.integrations.checkpoints import STATE, load_state, save_state
from gvm_stream.integrations.features import prompt_features
from gvm_stream.integrations.success import Success
from gvm_stream.integrations.trl_advantages import normalize_then_sum, sum_then_normalize, summed
from gvm_stream.integrations.versions import check

check("trl", "1.20", "1.20")

import torch  # noqa: E402
import trl  # noqa: E402
from accelerate.utils import gather  # noqa: E402
from datasets import Dataset  # noqa: E402
from trl.trainer.utils import RepeatSampler, get_config_model_id  # noqa: E402

from gvm_stream.integrations.trl_async import AsyncGRPOTrainer  # noqa: E402

__all__ = ["STATE", "AsyncGRPOTrainer", "GRPOTrainer"]


class GRPOTrainer(trl.GRPOTrainer):
    """TRL's `GRPOTrainer`, with an allocator that gives the rollouts to the prompts that need them.

    Example:

    ```python
    from datasets import Dataset
    from gvm_stream.allocator import Settings
    from gvm_stream.integrations.trl import GRPOTrainer

    def correct(completions, answer, **kwargs):
        return [float(text.split()[:1] == [gold]) for text, gold in zip(completions, answer)]

    rows = [{"prompt": f"{n} * 17 =", "answer": str(n * 17)} for n in range(100)]
    trainer = GRPOTrainer(
        model="Qwen/Qwen2.5-0.5B-Instruct",
        reward_funcs=correct,
        train_dataset=Dataset.from_list(rows),
        allocation=Settings(policy="elimination", min_rollouts=4),
    )
    trainer.train()
    ```

    TRL's data loader sets the pace of steps and epochs. Its rows are replaced by the allocator's just before they are
    sampled. Every process has the same allocator, which is told the rewards of all processes.

    Args:
        model: A hub name, a folder or a loaded model, as in TRL.
        reward_funcs: One or several reward functions, as in TRL.
        args: TRL's configuration. `num_generations` is the size of a group, and a prompt may get several groups. The
            default is TRL's, with groups of `allocation.min_rollouts` and 8 prompts for each process.
        train_dataset: The training rows. A stream is refused, because the allocator comes back to rows.
        *more: Further positional arguments of TRL's trainer.
        allocation: Settings of the allocator. Its budget is the mean number of rollouts of a prompt. The budget and the
            limits must be multiples of `num_generations`. By default a prompt gets two groups on average.
        label_columns: Columns with categories, such as task or level. Learned estimates use them beside the text of the
            prompts.
        success: Name of the reward function that says whether a rollout is a success; None for the total reward.
        **options: Further keyword arguments of TRL's trainer.

    Raises:
        ValueError: For options that do not fit the allocation.
    """

    def __init__(
        self,
        model: Any,
        reward_funcs: Any = None,
        args: trl.GRPOConfig | None = None,
        train_dataset: Dataset | None = None,
        *more: Any,
        allocation: Settings | None = None,
        label_columns: Sequence[str] = (),
        success: str | None = None,
        **options: Any,
    ) -> None:
        args = args or _default_args(model, allocation or Settings(min_rollouts=4))
        self._settings = settings = _settings(args, allocation)
        if not isinstance(train_dataset, Dataset):
            raise ValueError(
                f"train_dataset is of type {type(train_dataset).__name__}, expected a datasets.Dataset, whose rows the "
                "allocator can come back to; Dataset.from_list(list(stream.take(n))) makes one of a stream"
            )
        ids = [str(i) for i in range(len(train_dataset))]
        self._groups = FixedGroups(settings, args.num_generations, ids, seed=args.seed)
        self._groups.allocator.prompts.shuffle = bool(args.shuffle_dataset)
        if settings.learns or label_columns:
            labels = {name: train_dataset[name][:] for name in label_columns}
            texts = [row.get("prompt", "") for row in train_dataset]  # an environment may write the prompt
            self._groups.describe(ids, prompt_features(texts, labels))
        super().__init__(model, reward_funcs, args, train_dataset, *more, **options)
        self._success = Success(settings, success)
        self._success.check(self.reward_func_names)
        self._dataset = self._remove_unused_columns(self.train_dataset)
        self._planned: list[int] = []
        """Row of each rollout of the generation batch that has no rewards yet."""

    def _get_train_sampler(self, dataset: Dataset | None = None) -> RepeatSampler:
        """Make an epoch as long as in TRL with groups of the mean size."""
        rollouts, prompts = int(self._settings.budget.rollouts), self._settings.prompts_per_step
        repeats = self.num_iterations * self.args.steps_per_generation
        return RepeatSampler(self._dataset, rollouts, prompts, repeats, shuffle=False)

    def _generate_and_score_completions(self, inputs: Any) -> Any:
        if not self.model.training:
            return super()._generate_and_score_completions(inputs)
        self._planned = self._planned or [int(row) for row in self._groups.step() for _ in range(self.num_generations)]
        first = self.accelerator.process_index * len(inputs)
        mine = slice(first, first + len(inputs))
        output = super()._generate_and_score_completions([self._dataset[row] for row in self._planned[mine]])
        output["advantages"] = output["advantages"].new_tensor(self._advantages[mine])
        self._logs["advantages"].extend(self._advantages.tolist())  # it holds one batch, so TRL's drop out
        return output

    def _calculate_rewards(self, inputs: Any, prompts: Any, completions: Any, completion_ids: Any) -> Any:
        rewards = super()._calculate_rewards(inputs, prompts, completions, completion_ids)
        if self.model.training:
            tokens = gather(torch.tensor([len(ids) for ids in completion_ids], device=rewards.device))
            self._advantages = self._finish(rewards.cpu().double().numpy().T, tokens.cpu().numpy())
        return rewards

    def _finish(self, parts: Floats, tokens: Ints) -> Floats:
        """Tell the allocator the rewards [F, N] of all functions, and return the advantages [N]."""
        weights, shape = self.reward_weights.cpu().double().numpy(), (-1, self.num_generations)
        rewards = summed(parts, weights)
        won = self._success.of(rewards, dict(zip(self.reward_func_names, parts, strict=True)))
        finished = self._groups.finish(rewards.reshape(shape), tokens.reshape(shape), successes=won.reshape(shape))
        prompts, self._planned = np.unique(self._planned, return_inverse=True)[1], []
        if self._settings.coefficient != "rloo":
            return finished.advantages.ravel()
        if self.multi_objective_aggregation == "normalize_then_sum":
            return finished.weights.repeat(self.num_generations) * normalize_then_sum(parts, weights, prompts)
        return sum_then_normalize(finished.advantages.ravel(), rewards, prompts, self.scale_rewards)

    def _save_checkpoint(self, model: Any, trial: Any) -> None:
        if self.args.should_save:
            folder = Path(self._get_output_dir(trial), f"checkpoint-{self.state.global_step}")
            save_state(folder, self._groups.state_dict())
        super()._save_checkpoint(model, trial)

    def _inner_training_loop(self, *args: Any, **options: Any) -> Any:
        if state := load_state(options.get("resume_from_checkpoint")):
            self._groups.load_state_dict(state)
            self._planned = []
        return super()._inner_training_loop(*args, **options)


def _default_args(model: Any, settings: Settings) -> trl.GRPOConfig:
    """Return TRL's defaults, but with 8 prompts for each process in a batch: its one prompt leaves no choice."""
    name = model if isinstance(model, str) else get_config_model_id(model.config)
    return trl.GRPOConfig(
        f"{Path(name).name}-GRPO",
        num_generations=settings.min_rollouts,
        gradient_accumulation_steps=int(settings.budget.rollouts),
    )


def _settings(args: trl.GRPOConfig, allocation: Settings | None) -> Settings:
    n = args.num_generations
    settings = allocation or Settings(budget=Rollouts(rollouts=2 * n), min_rollouts=n, max_rollouts=8 * n)
    prompts, rest = divmod(args.generation_batch_size, settings.budget.rollouts)
    if rest or not prompts:
        raise ValueError(
            f"{args.generation_batch_size} completions do not make prompts of {settings.budget.rollouts:g}: "
            "generation_batch_size (per_device_train_batch_size x steps_per_generation x processes) must be a multiple "
            "of allocation.budget.rollouts, by default 2 x num_generations"
        )
    if settings.steps is not None:
        raise ValueError(f"allocation.steps = {settings.steps}, expected None: max_steps of GRPOConfig ends the run")
    if args.multi_objective_aggregation == "normalize_then_sum" and (settings.coefficient != "rloo" or settings.keep):
        raise ValueError(
            'multi_objective_aggregation = "normalize_then_sum" needs allocation.coefficient = "rloo" and '
            f'allocation.keep = None, not "{settings.coefficient}" and {settings.keep}'
        )
    if settings.coefficient != "rloo" and args.scale_rewards != "none":
        problem = (
            f'scale_rewards = "{args.scale_rewards}" has no effect with allocation.coefficient = '
            f'"{settings.coefficient}", which sees successes only: set scale_rewards = "none"'
        )
        if args.scale_rewards != trl.GRPOConfig.scale_rewards:
            raise ValueError(problem)
        warnings.warn(problem, stacklevel=3)
    return structs.replace(settings, prompts_per_step=int(prompts), max_lag=1)  # a checkpoint may be a step ahead


require_overridden(GRPOTrainer)
