"""Reads verl's configuration: the settings of the allocator, and the options that conflict with it."""

from __future__ import annotations

import math
import warnings
from typing import Any

import msgspec
from omegaconf import OmegaConf

from gvm_stream.allocator import Settings
from gvm_stream.allocator.budget import HEADROOM, MAX_ROLLOUTS
from gvm_stream.integrations.success import Success

KWARGS = "trainer.v1.sampler.sampler_kwargs"
OWN_ESTIMATOR = "gvm_stream"
ESTIMATORS = (OWN_ESTIMATOR, "grpo", "grpo_vectorized", "rloo", "rloo_vectorized")
"""Estimators that stay what they are in groups of different size, given a weight for each group."""
LEFT_TO_VERL = {"prompts_per_step", "steps", "max_lag", "max_attempts", "on_close", "rounds_ahead", "shadow_uniform"}


def read_options(config: Any) -> tuple[Settings, Success]:
    """Raise ValueError for an option that would not do what it does without the allocator, and name it."""
    chosen = OmegaConf.to_container(config.trainer.v1.sampler.sampler_kwargs, resolve=True)
    part, mean = chosen.pop("success", None), config.actor_rollout_ref.rollout.n
    if unknown := chosen.keys() - set(Settings.__struct_fields__):
        raise ValueError(f"{KWARGS} has no {', '.join(sorted(unknown))}")
    used = {"shadow_uniform"} if chosen.get("policy", "adaptive") == "adaptive" else set()
    for name in sorted(chosen.keys() & LEFT_TO_VERL - used):
        warnings.warn(f"{KWARGS}.{name} = {chosen[name]} has no effect: verl plans the steps", stacklevel=1)
    if mean >= MAX_ROLLOUTS:  # the default would let no group be larger than the mean
        chosen.setdefault("max_rollouts", HEADROOM * mean)
    try:
        settings = msgspec.convert({"budget": {"type": "rollouts", "rollouts": mean}, **chosen}, Settings)
    except msgspec.ValidationError as error:
        raise ValueError(f"{KWARGS}, with a budget of actor_rollout_ref.rollout.n = {mean}: {error}") from None
    for key, (refused, expected) in _rules(config, settings).items():
        if refused:
            raise ValueError(f"{key} = {OmegaConf.select(config, key)} is incompatible with the allocator: {expected}")
    return settings, Success(settings, part, f"{KWARGS}.success", f"{KWARGS}.success_threshold")


def selects_prompts(config: Any, settings: Settings) -> bool:
    """Return whether the allocator selects among many more prompts than a batch has. It would race through rows whose
    order means something, and use up a loader that ends. These are therefore taken as they come, with a warning."""
    own_loader = config.data.get("custom_dataloader") is not None
    ordered = own_loader or not config.data.shuffle
    if ordered and settings.capabilities.draws_prompts:
        given = "data.custom_dataloader" if own_loader else "data.shuffle = False"
        warnings.warn(
            f"with {given}, all prompts are trained on in their order, so policy {settings.policy!r} only sets their "
            "group sizes: it selects prompts only from verl's own loader with data.shuffle = True",
            stacklevel=1,
        )
    return settings.capabilities.draws_prompts and not ordered


def needs_leave_one_out(config: Any) -> bool:
    """Return whether verl has its own baseline, changes the rewards later, or drops groups with equal rewards."""
    algorithm = config.algorithm
    filtered = (algorithm.get("filter_groups") or {}).get("enable")
    return bool(algorithm.adv_estimator != OWN_ESTIMATOR or algorithm.use_kl_in_reward or filtered)


def _rules(config: Any, settings: Settings) -> dict[str, tuple[bool, str]]:
    algorithm, judge = config.algorithm, config.reward.reward_model
    estimators = ESTIMATORS if settings.coefficient == "rloo" and settings.keep is None else (OWN_ESTIMATOR,)
    return {
        "trainer.use_v1": (not config.trainer.get("use_v1", True), "only the V1 trainer has groups of different size"),
        "trainer.v1.sampler.poll_interval": (
            not 0 < config.trainer.v1.sampler.get("poll_interval", 1) < math.inf,
            "expected a finite number of seconds above 0",
        ),
        "trainer.v1.sampler.custom_sampler": (
            not all(config.trainer.v1.sampler.custom_sampler.get(key) for key in ("path", "name")),
            "expected the path pkg://gvm_stream.integrations.verl and the name Sampler or SamplerAsync",
        ),
        "actor_rollout_ref.rollout.agent.agent_loop_manager_class": (
            not config.actor_rollout_ref.rollout.agent.get("agent_loop_manager_class"),
            "expected gvm_stream.integrations.verl.Manager",
        ),
        "algorithm.adv_estimator": (
            algorithm.adv_estimator not in estimators,
            f"with coefficient = {settings.coefficient} and keep = {settings.keep}, expected {' or '.join(estimators)}",
        ),
        "algorithm.use_kl_in_reward": (
            algorithm.use_kl_in_reward and settings.coefficient != "rloo",
            f"coefficient = {settings.coefficient} sees successes only; use actor_rollout_ref.actor.use_kl_loss",
        ),
        "actor_rollout_ref.rollout.n": (
            config.actor_rollout_ref.rollout.n < 2 and settings.policy == "adaptive",
            "the adaptive rule needs a mean group size of 2 or more",
        ),
        "critic.enable": (config.critic.enable, "its advantages use no critic"),
        "reward.reward_model.enable_resource_pool": (
            judge.enable and not judge.enable_resource_pool,
            "a reward model that shares its GPUs with the trainer judges batches too late; set it to True",
        ),
        "skip.rollout_tq.enable": (config.skip.rollout_tq.enable, "stored rollouts are not those that it asks for"),
    }
