"""The names that other trainers have for the keys, and their settings that do not exist here."""

from __future__ import annotations

SYNONYMS = {
    "answer_key": "answer_column",
    "apply_chat_template_kwargs": "chat_template_kwargs",
    "batch_size": "prompts_per_step",
    "beta": "kl_coefficient",
    "clip_grad": "max_grad_norm",
    "enable_thinking": "chat_template_kwargs",
    "entropy_coeff": "entropy_bonus",
    "eval_steps": "every_steps",
    "group_size": "rollouts_per_prompt",
    "include_stop_str_in_output": "include_stop",
    "input_key": "prompt_column",
    "kl_coef": "kl_coefficient",
    "kl_loss_coef": "kl_coefficient",
    "label_key": "answer_column",
    "learning_rate": "lr",
    "lora_r": "lora_rank",
    "lora_target_modules": "lora_targets",
    "lr_scheduler_type": "schedule",
    "max_completion_length": "max_tokens",
    "max_new_tokens": "max_tokens",
    "max_prompt_length": "max_prompt_tokens",
    "max_response_length": "max_tokens",
    "max_steps": "steps",
    "model_name_or_path": "path",
    "model_revision": "revision",
    "n_samples_per_prompt": "rollouts_per_prompt",
    "name_or_path": "path",
    "num_generations": "rollouts_per_prompt",
    "num_train_epochs": "epochs",
    "optim": "optimizer",
    "output_dir": "dir",
    "prompt_key": "prompt_column",
    "report_to": "trackers",
    "save_freq": "checkpoint_every",
    "save_steps": "checkpoint_every",
    "stop_sequences": "stop",
    "stop_strings": "stop",
    "target_modules": "lora_targets",
    "test_freq": "every_steps",
    "torch_dtype": "dtype",
    "total_epochs": "epochs",
    "total_training_steps": "steps",
    "train_batch_size": "prompts_per_step",
    "warmup_ratio": "warmup_steps",
}
"""Names that TRL, verl, OpenRLHF and vLLM give to what is a key here."""
PLAIN_SAMPLING = (
    "is not supported: the learner does not apply penalties to its log-probs; leave it out, or use sampling.top_p, "
    "top_k or min_p"
)
REFUSED = dict.fromkeys(["sampling.repetition_penalty", "sampling.presence_penalty"], PLAIN_SAMPLING)
"""Why some keys that other programs have do not exist here."""
