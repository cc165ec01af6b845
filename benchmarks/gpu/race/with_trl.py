"""The arm of TRL: `GRPOTrainer` with vLLM in its process, and 256 rollouts a step in groups of eight."""

from __future__ import annotations

import os
import time
from functools import partial
from statistics import fmean
from typing import Any

import trl
from datasets import Dataset
from transformers import AutoTokenizer, TrainerCallback
from trl.generation import vllm_generation
from vllm import SamplingParams

from benchmarks.common.report import free_address
from benchmarks.gpu.race.trial import LOOPBACK, ROLLOUTS, Batch, Trial, pace, point

CACHE_BYTES = 8 << 30
"""Size of vLLM's cache, which holds all rollouts of a step. vLLM cannot measure it on a GPU that others use."""
FIELDS = {
    "num_generations": 8,
    "per_device_train_batch_size": 64,
    "gradient_checkpointing": False,
    "use_vllm": True,
    "vllm_mode": "colocate",
    "vllm_gpu_memory_utilization": 0.1,
    "vllm_max_model_length": 1024,
    "disable_tqdm": True,
    "save_strategy": "no",
    "report_to": [],
}


def run(trial: Trial) -> dict[str, Any]:
    os.environ |= LOOPBACK | {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": free_address().rpartition(":")[2]}
    vllm_generation.LLM = partial(vllm_generation.LLM, kv_cache_memory_bytes=CACHE_BYTES)
    task, tokenizer = trial.task, AutoTokenizer.from_pretrained(trial.model, padding_side="left")
    lengths: list[int] = []
    batches: list[Batch] = []

    def score(ids: list[int], answer: str) -> float:
        """As in gvm-stream, a truncated response gets no reward."""
        ended = ids[-1] == tokenizer.eos_token_id
        return task.reward(tokenizer.decode(ids, skip_special_tokens=True), answer) if ended else 0.0

    def rewards(completion_ids: list[list[int]], answer: list[str], **_: object) -> list[float]:
        lengths.extend(map(len, completion_ids))
        return list(map(score, completion_ids, answer))

    class Clock(TrainerCallback):
        def on_step_end(self, *_: object, **__: object) -> None:
            batches.append(Batch(time.time(), sum(lengths), len(lengths)))

    fields = FIELDS | {"max_completion_length": task.max_tokens, "max_steps": trial.steps, "seed": trial.seed}
    fields |= trial.keys
    passes = ROLLOUTS // fields["per_device_train_batch_size"]
    config = trl.GRPOConfig(str(trial.folder / "run"), gradient_accumulation_steps=passes, **fields)
    rows = Dataset.from_list([row | {"prompt": _chat(row["prompt"])} for row in task.train])
    trainer = trl.GRPOTrainer(trial.model, rewards, config, rows, processing_class=tokenizer, callbacks=[Clock()])
    ready = time.time()
    trial.take_turn()
    waited = time.time() - ready
    trainer.train()

    trainer.vllm_generation.sync_weights()
    greedy, chats = (
        SamplingParams(temperature=0, max_tokens=task.max_tokens),
        [_chat(r["prompt"]) for r in task.heldout],
    )
    outputs = trainer.vllm_generation.llm.chat(chats, greedy, use_tqdm=False)
    scores = [score([*one.outputs[0].token_ids], row["answer"]) for one, row in zip(outputs, task.heldout, strict=True)]
    started = trial.started + waited
    return pace(batches, started) | {"greedy": [point(len(batches), fmean(scores), batches, started)]}


def _chat(prompt: str) -> list[dict[str, str]]:
    return [{"role": "user", "content": prompt}]
