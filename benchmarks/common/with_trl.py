"""Training with TRL's GRPOTrainer, on the same prompts and rewards as `gvm_stream.train`."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import torch
import trl
from datasets import Dataset
from transformers import AutoTokenizer, TrainerCallback

from gvm_stream.allocator import FixedGroups
from gvm_stream.common.processes.system import keep_freed_memory
from gvm_stream.integrations.trl import GRPOTrainer
from gvm_stream.learner.main import KEPT_BYTES
from gvm_stream.models.precision import fast_products

FIELDS = {
    "max_steps": 300,
    "num_generations": 4,
    "per_device_train_batch_size": 64,
    "warmup_steps": 10,
    "use_cpu": not torch.cuda.is_available(),
    "bf16": torch.cuda.is_available(),  # a CPU without units for it is several times as slow as in float32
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
    allocator_share: float
    """Share of the training's CPU time that the allocator took."""
    gain: float | None
    """The last `allocation/gain` in the trainer's logs."""
    rollouts: int
    groups: int
    """Number of prompts, each counted once in a batch."""


class TokenBudget(TrainerCallback):
    """Ends the run when the share `spent()` of its budget reaches 1, and lets the rate decay linearly until then."""

    def __init__(self, spent: Callable[[], float]) -> None:
        self._spent = spent

    def on_step_end(self, args: Any, state: Any, control: Any, optimizer: Any, **_: object) -> None:  # noqa: ANN401
        control.should_training_stop = self._spent() >= 1
        for group in optimizer.param_groups:
            group["lr"] = args.learning_rate * min(state.global_step / args.warmup_steps, 1) * (1 - self._spent())


def train(
    model: str | Path,
    rows: Sequence[Mapping[str, Any]],
    reward: Callable[[str, str], float],
    max_tokens: int,
    folder: Path,
    fields: Mapping[str, Any],
    allocation: str | None = None,
    tokens: int = 0,
) -> Spent:
    """Train on rows with `prompt`, `answer` and `kind`, and save model and tokenizer in `folder`.

    `fields` are those of `GRPOConfig`, and override `FIELDS`. `allocation` is the trainer's argument. A budget in
    `tokens` takes the place of `max_steps`, and the rate decays within it. As in gvm-stream, a truncated response gets
    no reward, and the process keeps freed memory and uses the faster library for matrix products.
    """
    tokenizer, lengths, groups = AutoTokenizer.from_pretrained(model, padding_side="left"), [], []

    def prompt(given: object) -> object:
        return [{"role": "user", "content": given}] if tokenizer.chat_template and isinstance(given, str) else given

    def score(ids: list[int], answer: str) -> float:
        ended = ids[-1] == tokenizer.eos_token_id
        return reward(tokenizer.decode(ids, skip_special_tokens=True), answer) if ended else 0.0

    def rewards(prompts: list[object], completion_ids: list[list[int]], answer: list[str], **_: object) -> list[float]:
        groups.append(len({*map(str, prompts)}))
        lengths.extend(map(len, completion_ids))
        return list(map(score, completion_ids, answer))

    data = [{"prompt": prompt(row["prompt"]), "answer": row["answer"], "kind": row["kind"]} for row in rows]
    fields = {**FIELDS, "model_init_kwargs": {"dtype": "float32"}, **fields}
    fields |= {"max_steps": 100_000} if tokens else {}
    config = trl.GRPOConfig(str(folder), max_completion_length=max_tokens, **fields)
    arguments = str(model), rewards, config, Dataset.from_list(data)
    if allocation is None:
        trainer = trl.GRPOTrainer(*arguments, processing_class=tokenizer)
    else:
        trainer = GRPOTrainer(*arguments, processing_class=tokenizer, allocation=allocation)
    if tokens:
        trainer.add_callback(TokenBudget(lambda: sum(lengths) / tokens))
    allocating = _timed(trainer._groups) if allocation is not None else []
    keep_freed_memory(KEPT_BYTES)
    started = time.process_time()
    with fast_products(config.device, "bfloat16" if config.bf16 else "float32", trainer.model):
        trainer.train()
    share = sum(allocating) / (time.process_time() - started)
    trainer.save_model()
    logged = {name: value for entry in trainer.state.log_history for name, value in entry.items()}
    return Spent(
        sum(lengths), trainer.state.global_step, share, logged.get("allocation/gain"), len(lengths), sum(groups)
    )


def _timed(groups: FixedGroups) -> list[float]:
    """Return a list that gets the CPU time of each call that the trainer makes to its allocator."""
    seconds = []

    def call(method: Callable[..., object], *arguments: object, **options: object) -> object:
        started, result = time.process_time(), method(*arguments, **options)
        seconds.append(time.process_time() - started)
        return result

    for name in ("step", "finish", "metrics"):
        setattr(groups, name, partial(call, getattr(groups, name)))
    return seconds
