"""The settings of the allocator for the batches of TRL's trainers."""

from __future__ import annotations

import math
import warnings
from pathlib import Path
from typing import Any

import trl
from msgspec import structs
from trl.trainer.utils import get_config_model_id

from gvm_stream.allocator import Rollouts, Settings
from gvm_stream.allocator.fixed_groups import idle_in_fixed_groups
from gvm_stream.allocator.settings import is_given, needing_outcomes

OF_BATCH = "allocation/rollouts", "allocation/token_share"
"""Metrics of the newest batch. The others are of the whole run so far."""


def named_settings(allocation: Settings | str | None) -> Settings:
    """Return the settings that `allocation` stands for. Raise ValueError if one of them has no effect in TRL."""
    if allocation in (None, "adaptive"):
        return Settings()
    if not isinstance(allocation, Settings):
        raise ValueError(f'allocation = {allocation!r:.60}, expected "adaptive" or a gvm_stream.allocator.Settings')
    for problem in needing_outcomes(allocation):
        raise ValueError(f"allocation.{problem}")
    if allocation.capabilities.draws_prompts and allocation.capabilities.picks_prompts:
        raise ValueError(
            f"allocation.policy = {allocation.policy!r} draws its prompts, so its `select` has no effect; expected a "
            "class without that method"
        )
    return allocation


def default_args(model: Any, settings: Settings) -> trl.GRPOConfig:
    """Return TRL's defaults, but with 8 prompts for each process in a batch: its one prompt leaves no choice."""
    name = model if isinstance(model, str) else get_config_model_id(model.config)
    return trl.GRPOConfig(
        f"{Path(name).name}-GRPO",
        num_generations=trl.GRPOConfig.num_generations if settings.policy == "adaptive" else settings.min_rollouts,
        gradient_accumulation_steps=int(settings.budget.rollouts),
    )


def batch_settings(args: trl.GRPOConfig, given: Settings) -> Settings:
    """Return the settings for TRL's generation batch. Raise ValueError for options that do not fit together."""
    n = args.num_generations
    for name in ("tp_size", "cp_size", "sp_size"):
        if (size := getattr(getattr(args, "parallelism_config", None), name, 1)) > 1:
            raise ValueError(f"parallelism_config.{name} = {size}, expected 1: every process samples other rows")
    settings = _for_batch(given, args) if given.capabilities.meets_target else _for_groups(given, n)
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
    planned = structs.replace(settings, prompts_per_step=int(prompts), max_lag=1)  # a checkpoint may be a step ahead
    for name in ("prompts_per_step", "max_lag"):
        if is_given(given, name) and (value := getattr(given, name)) != getattr(planned, name):
            raise ValueError(f"allocation.{name} = {value} has no effect: leave it out, as GRPOConfig sets the batches")
    for problem in idle_in_fixed_groups(planned):
        raise ValueError(f"{problem}; expected another allocation.policy")
    return planned


def _for_groups(settings: Settings, n: int) -> Settings:
    """Return settings of another policy. Defaults that are no multiples of `n` give way to ones that are."""
    fewest, budget, most = settings.min_rollouts, settings.budget, settings.max_rollouts
    if fewest % n and not is_given(settings, "min_rollouts"):
        fewest = n
    if (budget.rollouts % n or fewest != settings.min_rollouts) and not is_given(settings, "budget"):
        budget = Rollouts(rollouts=min(2 * fewest, most) if is_given(settings, "max_rollouts") else 2 * fewest)
    if (most % n or fewest != settings.min_rollouts) and not is_given(settings, "max_rollouts"):
        most = max(8 * n, math.ceil(budget.rollouts))
    return structs.replace(settings, min_rollouts=fewest, budget=budget, max_rollouts=most)


def _for_batch(settings: Settings, args: trl.GRPOConfig) -> Settings:
    """Return settings of the adaptive rule for TRL's batch. It chooses the mean group size, unless that is given."""
    given = settings.options.get("keep_size") or is_given(settings, "budget")
    size = settings.budget.rollouts if given else max(args.num_generations, settings.min_rollouts)
    prompts = max(int(args.generation_batch_size / size), 1)
    if is_given(settings, "max_rollouts"):
        prompts = max(prompts, math.ceil(args.generation_batch_size / settings.max_rollouts))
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


def async_settings(allocation: Settings | str | None, num_generations: int) -> Settings:
    """Return the settings for the asynchronous trainer, whose groups have at most `num_generations` rollouts."""
    settings, largest = named_settings(allocation), num_generations
    if is_given(settings, "prompts_per_step") or settings.max_lag != Settings().max_lag or settings.steps:
        raise ValueError(
            "allocation.prompts_per_step, max_lag and steps have no effect: leave them out, as AsyncGRPOConfig sets "
            "the batches"
        )
    if is_given(settings, "max_rollouts"):
        largest = min(largest, settings.max_rollouts)
    budget = settings.budget
    if not isinstance(allocation, Settings):
        budget = Rollouts(rollouts=max(largest / 2, 2))
    elif not is_given(settings, "budget"):
        budget = Rollouts(rollouts=max(min(budget.rollouts, largest), settings.min_rollouts))
    if budget.rollouts > largest:
        raise ValueError(
            f"num_generations = {largest} is the greatest number of rollouts, expected at least "
            f"allocation.budget.rollouts = {budget.rollouts:g}"
        )
    return structs.replace(settings, budget=budget, max_rollouts=largest)
