"""TRL's GRPO trainers with one more argument, `allocation`: the rollouts go to the prompts that need them.

`GRPOTrainer` samples the same number of rollouts in every batch. The adaptive rule divides them freely among prompts.
Other policies keep TRL's groups, and give a prompt several of them. `AsyncGRPOTrainer` is in trl_async.py.
"""

from __future__ import annotations

import math
import warnings
from collections.abc import Sequence
from inspect import signature
from pathlib import Path
from typing import Any

import numpy as np
from msgspec import structs

from gvm_stream.allocator import FixedGroups, Rollouts, Settings
from gvm_stream.allocator.adaptive.planner import AdaptivePlanner
from gvm_stream.allocator.arrays import Floats, Ints
from gvm_stream.dependencies.private_names import require_overridden
from gvm_stream.integrations.checkpoints import STATE, load_state, save_state
from gvm_stream.integrations.features import prompt_features
from gvm_stream.integrations.success import Success
from gvm_stream.integrations.trl_advantages import normalize_then_sum, sum_then_normalize, summed, with_common_scale
from gvm_stream.integrations.versions import check

check("trl", "1.20", "1.21")

import torch  # noqa: E402
import trl  # noqa: E402
from accelerate.utils import gather  # noqa: E402
from datasets import Dataset  # noqa: E402
from trl.trainer.utils import RepeatSampler, get_config_model_id  # noqa: E402

from gvm_stream.integrations.trl_async import OF_BATCH, AsyncGRPOTrainer, named_settings  # noqa: E402

__all__ = ["STATE", "AsyncGRPOTrainer", "GRPOTrainer"]


class GRPOTrainer(trl.GRPOTrainer):
    """TRL's `GRPOTrainer`, with an allocator that gives the rollouts to the prompts that need them.

    Example:

    ```python
    from datasets import Dataset
    from gvm_stream.integrations.trl import GRPOTrainer

    def correct(completions, answer, **kwargs):
        return [float(text.split()[:1] == [gold]) for text, gold in zip(completions, answer)]

    rows = [{"prompt": f"{n} * 17 =", "answer": str(n * 17)} for n in range(100)]
    trainer = GRPOTrainer(
        model="Qwen/Qwen2.5-0.5B-Instruct",
        reward_funcs=correct,
        train_dataset=Dataset.from_list(rows),
        allocation="adaptive",
    )
    trainer.train()
    ```

    TRL's data loader sets the pace of steps and epochs. Its rows are replaced by the allocator's just before they are
    sampled. Every process has the same allocator, which is told the rewards of all processes.

    Args:
        model: A hub name, a folder or a loaded model, as in TRL.
        reward_funcs: One or several reward functions, as in TRL.
        args: TRL's configuration. The default is TRL's, with 8 prompts for each process in a batch.
        train_dataset: The training rows. A stream is refused, because the allocator comes back to rows.
        *more: Further positional arguments of TRL's trainer.
        allocation: `"adaptive"` for the adaptive rule, or the `Settings` of an allocator. With another policy, a prompt
            gets groups of `num_generations`, so the budget and the limits must be multiples of that. None is `neyman`,
            with two groups for a prompt on average.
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
        allocation: Settings | str | None = None,
        label_columns: Sequence[str] = (),
        success: str | None = None,
        **options: Any,
    ) -> None:
        allocation = named_settings(allocation)
        args = args or _default_args(model, allocation or Settings(min_rollouts=4))
        given = signature(super().__init__).bind(model, reward_funcs, args, train_dataset, *more, **options).arguments
        self._settings = settings = _settings(args, allocation)
        self._adaptive, n = settings.capabilities.meets_target, args.num_generations
        whole_groups = not self._adaptive or given.get("rollout_func") or not settings.min_rollouts % n
        if not isinstance(train_dataset, Dataset):
            raise ValueError(
                f"train_dataset is of type {type(train_dataset).__name__}, expected a datasets.Dataset, whose rows the "
                "allocator can come back to; Dataset.from_list(list(stream.take(n))) makes one of a stream"
            )
        if len(train_dataset) < settings.prompts_per_step:
            raise ValueError(
                f"train_dataset has {len(train_dataset)} rows, expected at least the {settings.prompts_per_step} "
                f"prompts of a batch with generation_batch_size = {args.generation_batch_size}"
            )
        ids = [str(i) for i in range(len(train_dataset))]
        self._groups = FixedGroups(settings, n if whole_groups else 1, ids, seed=args.seed)
        if isinstance(planner := self._groups.allocator.planner, AdaptivePlanner):
            planner.leave_one_out = args.multi_objective_aggregation == "normalize_then_sum"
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
        """Make an epoch as long as in TRL: under the adaptive rule as it is, otherwise with groups of the mean size."""
        rollouts = self.num_generations if self._adaptive else int(self._settings.budget.rollouts)
        prompts = self.args.generation_batch_size // rollouts
        repeats = self.num_iterations * self.args.steps_per_generation
        return RepeatSampler(self._dataset, rollouts, prompts, repeats, shuffle=False)

    def _generate_and_score_completions(self, inputs: Any) -> Any:
        if not self.model.training:
            return super()._generate_and_score_completions(inputs)
        self._planned = self._planned or [int(row) for row in self._groups.step() for _ in range(self._groups.n)]
        first = self.accelerator.process_index * len(inputs)
        mine = slice(first, first + len(inputs))
        output = super()._generate_and_score_completions([self._dataset[row] for row in self._planned[mine]])
        output["advantages"] = output["advantages"].new_tensor(self._advantages[mine])
        self._logs["advantages"].extend(self._advantages.tolist())  # it holds one batch, so TRL's drop out
        metrics = self._metrics["train"]
        if self._adaptive:  # TRL's figure is of rollouts that it takes for groups
            metrics["frac_reward_zero_std"][-1] = float(np.mean(self._advantages == 0))
        for name, value in self._groups.metrics().items():
            metrics[name] = [*metrics[name], value] if name.startswith(OF_BATCH) else [value]
        return output

    def _generate_single_turn(self, *args: Any, **options: Any) -> Any:
        """A vLLM server is sent only the first of `num_generations` prompts."""
        call = signature(super()._generate_single_turn).bind(*args, **options)
        if self.model.training:
            call.arguments["num_generations"] = min(call.arguments["num_generations"], self._groups.n)
        return super()._generate_single_turn(*call.args, **call.kwargs)

    def _calculate_rewards(self, inputs: Any, prompts: Any, completions: Any, completion_ids: Any) -> Any:
        rewards = super()._calculate_rewards(inputs, prompts, completions, completion_ids)
        if self.model.training:
            tokens = gather(torch.tensor([len(ids) for ids in completion_ids], device=rewards.device))
            self._advantages = self._finish(rewards.cpu().double().numpy().T, tokens.cpu().numpy())
        return rewards

    def _finish(self, parts: Floats, tokens: Ints) -> Floats:
        """Tell the allocator the rewards [F, N] of all functions, and return the advantages [N]."""
        weights, shape = self.reward_weights.cpu().double().numpy(), (-1, self._groups.n)
        rewards = summed(parts, weights)
        won = self._success.of(rewards, dict(zip(self.reward_func_names, parts, strict=True)))
        finished = self._groups.finish(rewards.reshape(shape), tokens.reshape(shape), successes=won.reshape(shape))
        prompts, self._planned = np.unique(self._planned, return_inverse=True)[1], []
        if self._settings.coefficient != "rloo":
            return finished.advantages.ravel()
        if self.multi_objective_aggregation == "normalize_then_sum":
            return finished.weights.repeat(self._groups.n) * normalize_then_sum(parts, weights, prompts)
        if self._adaptive:
            gap = self._groups.allocator.planner.recent_rewards.usual().gap
            return with_common_scale(finished.advantages.ravel(), rewards, gap, self.scale_rewards)
        return sum_then_normalize(finished.advantages.ravel(), rewards, prompts, self.scale_rewards)

    def _save_checkpoint(self, model: Any, trial: Any) -> None:
        if self.args.should_save:
            folder = Path(self._get_output_dir(trial), f"checkpoint-{self.state.global_step}")
            save_state(folder, self._groups.state_dict())
        super()._save_checkpoint(model, trial)

    def _inner_training_loop(self, *args: Any, **options: Any) -> Any:
        if state := load_state(folder := options.get("resume_from_checkpoint")):
            if (rows := len(state["roster"]["ids"])) != len(self._dataset):
                raise ValueError(
                    f"train_dataset has {len(self._dataset)} rows, expected the {rows} of {folder}: delete its file "
                    f"{STATE} to let the allocator start over"
                )
            self._groups.load_state_dict(state)
            self._planned = []
        return super()._inner_training_loop(*args, **options)


def _default_args(model: Any, settings: Settings) -> trl.GRPOConfig:
    """Return TRL's defaults, but with 8 prompts for each process in a batch: its one prompt leaves no choice."""
    name = model if isinstance(model, str) else get_config_model_id(model.config)
    return trl.GRPOConfig(
        f"{Path(name).name}-GRPO",
        num_generations=trl.GRPOConfig.num_generations if settings.policy == "adaptive" else settings.min_rollouts,
        gradient_accumulation_steps=int(settings.budget.rollouts),
    )


def _settings(args: trl.GRPOConfig, allocation: Settings | None) -> Settings:
    n = args.num_generations
    settings = allocation or Settings(budget=Rollouts(rollouts=2 * n), min_rollouts=n, max_rollouts=8 * n)
    if settings.capabilities.meets_target:
        settings = _for_batch(settings, args)
    prompts, rest = divmod(args.generation_batch_size, settings.budget.rollouts)
    if settings.capabilities.meets_target:
        prompts = settings.prompts_per_step
    elif rest or not prompts:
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


def _for_batch(settings: Settings, args: trl.GRPOConfig) -> Settings:
    """Return settings of the adaptive rule for TRL's batch. It chooses the mean group size, unless that is given."""
    given = settings.options.get("keep_size") or settings.budget != Settings().budget
    size = settings.budget.rollouts if given else max(args.num_generations, settings.min_rollouts)
    prompts = max(int(args.generation_batch_size / size), 1)
    mean, own_baseline = args.generation_batch_size / prompts, args.multi_objective_aggregation == "normalize_then_sum"
    if args.generation_batch_size < settings.min_rollouts:
        raise ValueError(
            f"allocation.min_rollouts = {settings.min_rollouts}, expected at most the {args.generation_batch_size} "
            "completions of generation_batch_size"
        )
    return structs.replace(
        settings,
        options={"keep_size": bool(given)} | settings.options,
        budget=Rollouts(rollouts=mean),
        prompts_per_step=prompts,
        min_rollouts=max(settings.min_rollouts, 1 + own_baseline),
        max_rollouts=max(settings.max_rollouts, math.ceil(mean)),
    )


require_overridden(GRPOTrainer)
