"""Training with TRL's GRPOTrainer, on the same prompts and rewards as `gvm_stream.train`."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import trl
from datasets import Dataset
from transformers import AutoTokenizer

from gvm_stream.allocator import Rollouts, Settings
from gvm_stream.integrations.trl import GRPOTrainer
from gvm_stream.learner.main import KEPT_BYTES
from gvm_stream.models.precision import fast_products
from gvm_stream.processes.system import keep_freed_memory

FIELDS = {
    "max_steps": 300,
    "num_generations": 4,
    "per_device_train_batch_size": 64,
    "warmup_steps": 10,
    "use_cpu": True,
    "bf16": False,
    "gradient_checkpointing": False,
    "save_strategy": "no",
    "report_to": "none",
    "disable_tqdm": True,
}


class Spent(NamedTuple):
    tokens: int
    """Generated tokens, with the end tokens."""
    steps: int
    """Optimiser steps."""


def train(
    model: str | Path,
    rows: Sequence[Mapping[str, Any]],
    reward: Callable[[str, str], float],
    max_tokens: int,
    folder: Path,
    fields: Mapping[str, Any],
    allocation: Mapping[str, Any] | None = None,
) -> Spent:
    """Train on rows with `prompt`, `answer` and `kind`, and save model and tokenizer in `folder`.

    `fields` are those of `GRPOConfig`, and override `FIELDS`. With `allocation`, even if it is empty, the policy
    `elimination` selects the prompts with these options. As in gvm-stream, a truncated response gets no reward, and the
    process keeps freed memory and uses the faster library for matrix products.
    """
    tokenizer, lengths = AutoTokenizer.from_pretrained(model, padding_side="left"), []

    def prompt(given: object) -> object:
        return [{"role": "user", "content": given}] if tokenizer.chat_template and isinstance(given, str) else given

    def score(ids: list[int], answer: str) -> float:
        ended = ids[-1] == tokenizer.eos_token_id
        return reward(tokenizer.decode(ids, skip_special_tokens=True), answer) if ended else 0.0

    def rewards(completion_ids: list[list[int]], answer: list[str], **_: object) -> list[float]:
        lengths.extend(map(len, completion_ids))
        return list(map(score, completion_ids, answer))

    data = [{"prompt": prompt(row["prompt"]), "answer": row["answer"], "kind": row["kind"]} for row in rows]
    fields = {**FIELDS, "model_init_kwargs": {"dtype": "float32"}, **fields}
    config = trl.GRPOConfig(str(folder), max_completion_length=max_tokens, **fields)
    arguments = str(model), rewards, config, Dataset.from_list(data)
    if allocation is None:
        trainer = trl.GRPOTrainer(*arguments, processing_class=tokenizer)
    else:
        size, options = config.num_generations, dict(allocation)
        settings = Settings(policy="elimination", options=options, budget=Rollouts(rollouts=size), min_rollouts=size)
        trainer = GRPOTrainer(*arguments, processing_class=tokenizer, allocation=settings, label_columns=["kind"])
    keep_freed_memory(KEPT_BYTES)
    with fast_products(config.device, "bfloat16" if config.bf16 else "float32", trainer.model):
        trainer.train()
    trainer.save_model()
    return Spent(sum(lengths), trainer.state.global_step)
