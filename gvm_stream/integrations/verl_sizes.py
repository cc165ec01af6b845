"""Sizes into which verl can divide a batch that has another number of rollouts than usual."""

from __future__ import annotations

import math
from typing import Any

from omegaconf import OmegaConf


def fit_mini_batches(trainer: Any, usual: int, groups: int, rollouts: int, actor_ranks: int, ref_ranks: int) -> int:
    """Set `ppo_mini_batch_size` so that a batch takes no more updates than with `usual` and equal groups. Return the
    number of which its rows must be a multiple for the passes that compute log-probs.

    Ranks are those of data parallelism; the reference has 0 unless it is a model of its own."""
    config = trainer.config
    actor, rollout, ref = (config.actor_rollout_ref[role] for role in ("actor", "rollout", "ref"))
    bypassed = OmegaConf.select(config, "algorithm.rollout_correction.bypass_mode")
    whole = 1
    if not bypassed or (trainer.use_reference_policy and not ref_ranks):
        whole = actor_ranks * _rows(actor, actor.use_dynamic_bsz, rollout.log_prob_micro_batch_size_per_gpu)
    if ref_ranks:
        rows = _rows(ref, ref.log_prob_use_dynamic_bsz, ref.log_prob_micro_batch_size_per_gpu)
        whole = math.lcm(whole, ref_ranks * rows)
    trained = actor_ranks * _rows(actor, actor.use_dynamic_bsz, actor.ppo_micro_batch_size_per_gpu)
    # Log-probs are computed for all mini-batches at once, so only their sum has to be a multiple of `whole`.
    unit = math.lcm(trained, rollout.n, whole // math.gcd(whole, math.ceil(groups / usual)))
    actor.ppo_mini_batch_size = unit // rollout.n * math.ceil(usual * rollouts / (groups * unit))
    return whole


def _rows(role: Any, dynamic: bool, micro_batch: int | None) -> int:
    """Return the number of which the rows of a rank in one pass must be a multiple."""
    megatron, together = role.get("megatron") or {}, 1
    if (megatron.get("virtual_pipeline_model_parallel_size") or 1) > 1:  # it takes micro-batches in groups
        given = OmegaConf.select(megatron, "override_transformer_config.microbatch_group_size_per_vp_stage")
        together = given or megatron["pipeline_model_parallel_size"]
    return together * (1 if dynamic else micro_batch or 1)
