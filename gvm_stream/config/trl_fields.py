"""The fields of TRL's `GRPOConfig` and the arguments of its trainer: each is translated, ignored or refused.

Nothing here imports TRL. `tests/api/test_trl_config.py` goes through the dataclass of the installed release.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

Count = Annotated[int, Meta(ge=1)]
Interval = Annotated[float, Meta(ge=0)]
"""A number of optimiser steps, or below 1 their share of the run."""
Strategy = Literal["no", "steps", "epoch", "best"]


class GrpoArguments(msgspec.Struct, frozen=True, kw_only=True):
    """The fields that are translated, with TRL's defaults."""

    output_dir: str | None = None
    log_completions: bool = False
    num_completions_to_print: Annotated[int, Meta(ge=0)] | None = None
    resume_from_checkpoint: bool | str | None = None
    seed: int = 42
    per_device_train_batch_size: Count = 8
    gradient_accumulation_steps: Count = 1
    steps_per_generation: Count | None = None
    generation_batch_size: Count | None = None
    num_generations: int | float = 8
    num_generations_eval: int | None = None
    max_steps: int = -1
    num_train_epochs: Annotated[float, Meta(gt=0)] = 3.0
    max_completion_length: int | None = 512
    max_prompt_length: int | None = None
    max_tool_calling_iterations: Count | None = None
    temperature: int | float = 1.0
    top_p: int | float = 1.0
    top_k: int = 0
    min_p: int | float | None = None
    generation_kwargs: dict[str, Any] | None = None
    chat_template_kwargs: dict[str, Any] | None = None
    learning_rate: int | float = 1e-6
    lr_scheduler_type: Literal["linear", "cosine", "cosine_with_min_lr", "constant", "constant_with_warmup"] = "linear"
    lr_scheduler_kwargs: dict[str, Any] | None = None
    warmup_steps: Interval = 0.0
    warmup_ratio: Annotated[float, Meta(ge=0, lt=1)] | None = None
    optim: str = "adamw_torch_fused"
    adam_beta1: float = 0.9
    adam_beta2: float = 0.999
    adam_epsilon: float = 1e-8
    weight_decay: int | float = 0.0
    max_grad_norm: int | float | Literal["auto"] | None = 1.0
    loss_type: Literal["dapo", "grpo", "bnpo", "dr_grpo", "cispo", "luspo"] = "dapo"
    importance_sampling_level: Literal["token", "sequence"] = "token"
    epsilon: float = 0.2
    epsilon_high: float | None = None
    delta: float | None = None
    scale_rewards: bool | Literal["group", "none"] = "group"
    beta: float = 0.0
    use_bias_correction_kl: bool = True
    entropy_coef: float = 0.0
    mask_truncated_completions: bool = False
    reward_weights: list[float] | None = None
    bf16: bool | None = None
    fp16: bool = False
    use_cpu: bool = False
    use_vllm: bool = False
    gradient_checkpointing: bool | None = None
    torch_compile: bool = False
    model_init_kwargs: dict[str, Any] | None = None
    quantization_config: Any = None
    eval_strategy: Strategy = "no"
    eval_steps: Interval | None = None
    save_strategy: Strategy = "steps"
    save_steps: Interval = 500.0
    save_total_limit: int | None = None
    report_to: str | list[str] | None = "none"


def _each(reasons: Mapping[str, str]) -> dict[str, str]:
    return {name: reason for reason, names in reasons.items() for name in names.split()}


IGNORED = _each(
    {
        "every batch is logged, and `gvm-stream report` has the curves": (
            "logging_steps logging_strategy logging_first_step logging_dir logging_nan_inf_filter log_level "
            "log_level_replica log_on_each_node disable_tqdm include_num_input_tokens_seen skip_memory_metrics debug"
        ),
        "`gvm-stream rollouts` shows completions": (
            "log_multimodal log_unique_prompts log_completions_hub_repo wandb_log_unique_prompts"
        ),
        "trackers name a run after its folder": (
            "run_name project trackio_space_id trackio_bucket_id trackio_static_space_id"
        ),
        "nothing is uploaded; `gvm-stream export` writes a folder for the hub": (
            "push_to_hub hub_token hub_private_repo hub_model_id hub_strategy hub_always_push hub_revision"
        ),
        "a run evaluates before and after training, as [eval] says": (
            "do_train do_eval do_predict eval_on_start eval_delay per_device_eval_batch_size prediction_loss_only "
            "eval_do_concat_batches eval_use_gather_object eval_accumulation_steps include_for_metrics "
            "batch_eval_metrics bf16_full_eval fp16_full_eval"
        ),
        "the result has best_model_path, which goes by held-out accuracy": (
            "load_best_model_at_end metric_for_best_model greater_is_better"
        ),
        "checkpoints have all that a resume needs, and no run is overwritten": (
            "save_only_model save_on_each_node save_safetensors enable_jit_checkpoint ignore_data_skip "
            "restore_callback_states_from_checkpoint overwrite_output_dir"
        ),
        "the allocator draws the prompts, in an order that follows from seed": (
            "shuffle_dataset data_seed train_sampling_strategy length_column_name group_by_length dataloader_drop_last "
            "dataloader_num_workers dataloader_pin_memory dataloader_persistent_workers dataloader_prefetch_factor "
            "dataloader_multiprocessing_context dataloader_in_order"
        ),
        "reward functions get the columns that they ask for": "remove_unused_columns label_names",
        "the run divides the GPUs itself (learner.ranks, learner.offload_state)": (
            "deepspeed fsdp fsdp_config accelerator_config parallelism_config local_rank ds3_gather_for_generation "
            "average_tokens_across_devices ddp_find_unused_parameters ddp_bucket_cap_mb ddp_broadcast_buffers "
            "ddp_static_graph ddp_backend ddp_timeout"
        ),
        "the run starts its own engine (producer.engine, producer.engine_options)": (
            "vllm_mode vllm_model_impl vllm_device vllm_dtype vllm_enable_sleep_mode vllm_server_base_url "
            "vllm_server_host vllm_server_port vllm_server_timeout vllm_group_port vllm_gpu_memory_utilization "
            "vllm_max_model_length vllm_max_model_len vllm_tensor_parallel_size vllm_enable_prefix_caching "
            "cache_implementation use_cache use_transformers_continuous_batching use_transformers_paged "
            "transformers_continuous_batching_config"
        ),
        "the ratio of the loss is always to the engine's log-probs, which is the correction": (
            "vllm_importance_sampling_correction vllm_importance_sampling_mode vllm_importance_sampling_clip_max "
            "vllm_importance_sampling_clip_min vllm_importance_sampling_cap"
        ),
        "the learner has its own kernels and passes (learner.micro_batch_tokens)": (
            "use_liger_kernel liger_kernel_config use_liger_loss tf32 torch_compile_backend torch_compile_mode "
            "gradient_checkpointing_kwargs torch_empty_cache_steps auto_find_batch_size pad_to_multiple_of "
            "cast_lm_head_to_fp32"
        ),
        "dropout is always off": "disable_dropout",
        "the order in which rollouts end differs between runs": "full_determinism",
        "only architectures of transformers are loaded": "trust_remote_code",
        "it belongs to a setting that is refused": (
            "sapo_temperature_neg sapo_temperature_pos vespo_k_pos vespo_lambda_pos vespo_k_neg vespo_lambda_neg "
            "ref_model_mixup_alpha ref_model_sync_steps entropy_coef_min entropy_coef_max entropy_coef_delta "
            "entropy_target"
        ),
        "it has no effect in TRL's GRPO either": "label_smoothing_factor",
        "training happens in other processes, which have metrics.trackers and run.methods": "callbacks",
    }
)
"""Ignored fields, each with the reason."""
AFFECT_RESULT = {
    *("push_to_hub", "load_best_model_at_end", "metric_for_best_model", "overwrite_output_dir", "callbacks"),
    *("shuffle_dataset", "data_seed", "train_sampling_strategy", "full_determinism", "cast_lm_head_to_fp32"),
    *("trust_remote_code", "vllm_server_base_url", "vllm_server_host"),
    *(name for name in IGNORED if name.startswith("vllm_importance_sampling")),
}
"""Ignored fields that would change the model or the outputs. Their notes are printed, and the others only logged."""

_PLAIN = "the learner reproduces only temperature, top_p, top_k and min_p"
_OPTIMISER = 'name the optimiser as optimizer="module:Class", with optimizer_options'
_TOOLS = "write the rollout as an agent, which gets a client for the model (docs/environments.md)"
UNSUPPORTED: Mapping[str, tuple[tuple[object, ...], str]] = {
    "repetition_penalty": ((1,), _PLAIN),
    "vllm_structured_outputs_regex": ((), _PLAIN),
    "num_iterations": ((1,), "a rollout is trained on once; steps_per_generation gives several steps per batch"),
    "multi_objective_aggregation": (("sum_then_normalize",), "rewards are summed before they are normalised"),
    "sync_ref_model": ((False,), "the reference of the KL penalty stays the first model"),
    "top_entropy_quantile": ((1,), "the loss has all tokens, unless a loss of your own masks some (docs/extending.md)"),
    "off_policy_mask_threshold": ((), "stale rollouts are bounded by max_lag, and loss_options can mask large ratios"),
    "use_adaptive_entropy": ((False,), "the entropy bonus is constant"),
    "router_aux_loss_coef": ((0,), 'there is no load-balancing loss; loss="rspo" is for mixtures of experts'),
    "neftune_noise_alpha": ((0,), "the learner must compute what the engines have sampled from"),
    "optim_args": ((), _OPTIMISER),
    "optim_target_modules": ((), _OPTIMISER),
    "optimizers": (((None, None),), _OPTIMISER),
    "rollout_func": ((), _TOOLS),
}
"""Fields that would change what is learned, with the values that are taken beside empty ones, and the reason."""

RENAMED = {
    "activation_checkpointing": "gradient_checkpointing",
    "activation_checkpointing_kwargs": "gradient_checkpointing_kwargs",
}
"""The names that newer releases of transformers have for some fields."""

TRL_NAMES = frozenset({*GrpoArguments.__struct_fields__, *IGNORED, *UNSUPPORTED, *RENAMED})
